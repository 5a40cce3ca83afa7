// The HTTP routes and their certificates.

import { poll } from "../api.js";
import {
  banner,
  card,
  inline,
  loading,
  pageHeader,
  prose,
  serviceLink,
  statusText,
  table,
  tag,
} from "../components.js";
import { h } from "../dom.js";
import { capitalize, formatTimestamp } from "../format.js";
import { status } from "../status.js";

const POLL_INTERVAL_MS = 2000;
// Each request resolves all hosts.
const DNS_INTERVAL_MS = 60000;

// Every other state of a route or a certificate is a failure.
const TONES = {
  ready: "good",
  valid: "good",
  renewing: "busy",
  ordering: "busy",
  waiting: "busy",
  "renewal-failed": "warn",
  maintenance: "warn",
};

export function routesView() {
  const { data, error } = poll("/routes", POLL_INTERVAL_MS);
  const dns = poll("/routes/dns", DNS_INTERVAL_MS);
  const dnsFindings = new Map(Object.entries(dns.data ?? {}));

  return [
    pageHeader({ title: "Routes", description: "Every node serves these hosts on its HTTP and HTTPS ports." }),
    error && banner(status("bad", "Cannot load the routes", "warning"), capitalize(error)),
    !error && dns.error && banner(status("warn", "Cannot check the DNS records"), capitalize(dns.error)),
    !data && !error && loading(),
    data && card({ part: "routes" }, routesTable(data.routes, dnsFindings)),
    data && card({ part: "certificates", title: "Certificates" }, certificatesTable(data.certificates)),
  ];
}

function state(item) {
  const tone = TONES[item.State] ?? "bad";
  return [
    statusText(status(tone, item.State.replaceAll("-", " "))),
    prose(item.Error && capitalize(item.Error), tone === "bad" ? "bad" : "warn"),
  ];
}

function routesTable(routes, dnsFindings) {
  const dnsWarning = ({ Host }) => dnsFindings.has(Host) && prose(`${Host} ${dnsFindings.get(Host)}`, "warn");
  const columns = {
    Route: (route) => h("b", route.Host + (route.Path === "/" ? "" : route.Path)),
    Service: (route) => serviceLink(route.Service),
    Target: ({ Redirect, Target, Replicas }) =>
      Redirect ? `redirect to ${Redirect}` : `port ${Target}, ${Replicas} ready`,
    TLS: (route) => tag(route.TLS),
    Rules: (route) => inline(route.Rules.map(tag)),
    Refused: (route) => inline(Object.entries(route.Refused).map(([rule, count]) => tag(`${rule}: ${count}`))),
    State: (route) => [state(route), dnsWarning(route)],
  };
  const empty = {
    icon: "route",
    title: "No routes",
    text: "A route sends the requests for a host to a service, over HTTPS.",
    command: "peer service update --route-add host=app.example.com,target=80 SERVICE",
  };
  const key = (route) => `${route.Service} ${route.Name}`;
  return table({ label: "Routes", rows: routes, key, columns, empty });
}

function certificatesTable(certificates) {
  const columns = {
    Name: (certificate) => h("b", certificate.Name),
    Hosts: (certificate) => inline(certificate.Hosts.map(tag)),
    Source: (certificate) => certificate.Source,
    Expires: (certificate) => formatTimestamp(certificate.NotAfter),
    "Next attempt": (certificate) => formatTimestamp(certificate.NextAttempt),
    State: state,
  };
  const key = (certificate) => `${certificate.Source} ${certificate.Name}`;
  return table({ label: "Certificates", rows: certificates, key, columns, empty: { text: "No certificates." } });
}
