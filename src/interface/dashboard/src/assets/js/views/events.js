// The cluster's recent events.

import { card, filterField, matchesFilter, pageHeader, prose, table, tag } from "../components.js";
import { formatTime } from "../format.js";
import { model } from "../model.js";
import { viewState } from "../view.js";

// The number of events in the view of one object.
const MAX_RELATED_EVENTS = 50;

const eventName = (event) => `${event.Type} ${event.Action}`;

function eventDetails({ Actor: { Attributes: attributes } }) {
  const changes = Object.keys(attributes)
    .filter((name) => name.endsWith(".new"))
    .map((name) => {
      const base = name.slice(0, -".new".length);
      const old = attributes[base + ".old"];
      return `${base} ${old ? old + " to " : ""}${attributes[name]}`;
    });
  const extras = [
    attributes["node.name"] && "on " + attributes["node.name"],
    attributes.term && "term " + attributes.term,
    attributes.voters,
    attributes.message,
    attributes.summary,
    attributes.error,
  ];
  return [...changes, ...extras].filter(Boolean).join(", ");
}

const eventsTable = (events, text) =>
  table({
    label: "Events",
    rows: events,
    key: (event) => event.sequence,
    columns: {
      Time: (event) => formatTime(event.time * 1000),
      Event: (event) => tag(eventName(event)),
      Object: (event) => event.Actor.Attributes.name,
      Details: (event) => prose(eventDetails(event)),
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
  const text = (event) => [eventName(event), event.Actor.Attributes.name, eventDetails(event)].join(" ");
  const events = model.events.filter((event) => matchesFilter(state, text(event)));
  return [
    pageHeader({ title: "Events", actions: filterField("Filter events", state) }),
    card({ part: "events" }, eventsTable(events, state.filter ? "No event matches the filter." : "No recent events.")),
  ];
}
