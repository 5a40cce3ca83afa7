// The cluster's recent events.

import { card, filterField, hostLink, href, matchesFilter, pageHeader, prose, table, tag } from "../components.js";
import { h } from "../dom.js";
import { formatTime } from "../format.js";
import { model } from "../model.js";
import { viewState } from "../view.js";

// The number of events in the view of one object.
const MAX_RELATED_EVENTS = 50;

const eventName = (event) => `${event.Type} ${event.Action}`;

// A link to the event's node, service or task, unless it has been removed.
function objectLink({ Type, Actor: { ID, Attributes } }) {
  const kind = ["node", "service", "task"].find((kind) => model[kind].has(ID));
  if (!kind) return Type === "lease" ? hostLink(Attributes.name) : Attributes.name;

  const segment = kind === "service" ? model.service.get(ID).name : ID;
  return h("a", { href: href(kind, segment) }, Attributes.name ?? segment);
}

function eventDetails({ Actor: { Attributes: attributes } }, showNode = (name) => name) {
  const changes = Object.keys(attributes)
    .filter((name) => name.endsWith(".new"))
    .map((name) => {
      const base = name.slice(0, -".new".length);
      const old = attributes[base + ".old"];
      return `${base} ${old ? old + " to " : ""}${attributes[name]}`;
    });
  const extras = [
    attributes["node.name"] && ["on ", showNode(attributes["node.name"])],
    attributes.term && "term " + attributes.term,
    attributes.voters,
    attributes.message,
    attributes.summary,
    attributes.error,
  ];
  return [...changes, ...extras].filter(Boolean).flatMap((part, index) => [index ? ", " : "", part].flat());
}

const eventsTable = (events, text) =>
  table({
    label: "Events",
    rows: events,
    key: (event) => event.sequence,
    columns: {
      Time: (event) => formatTime(event.time * 1000),
      Event: (event) => tag(eventName(event)),
      Object: objectLink,
      Details: (event) => prose(eventDetails(event, hostLink)),
    },
    empty: { text },
  });

/** A card with the latest events for which `isRelevant` returns true. */
export const eventsCard = (title, isRelevant) =>
  card(
    { part: "events", title },
    eventsTable(model.events.filter(isRelevant).slice(0, MAX_RELATED_EVENTS), "No recent events."),
  );

export function eventsView() {
  const state = viewState("filter");
  const text = (event) => [eventName(event), event.Actor.Attributes.name, eventDetails(event).join("")].join(" ");
  const events = model.events.filter((event) => matchesFilter(state, text(event)));
  return [
    pageHeader({ title: "Events", actions: filterField("Filter events", state) }),
    card({ part: "events" }, eventsTable(events, state.filter ? "No event matches the filter." : "No recent events.")),
  ];
}
