//! Comparison of a response from Swarm with one from peer.
//!
//! Generated values cannot be equal, so they are compared by their form: times, versions, keys, and
//! addresses that no request has named. Ids must correspond one to one for the whole test, which
//! checks references and the ids of recreated objects. `Peer*` fields and warnings are ignored.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Keys whose values are generated. They must have the same type, and be both empty or both set.
const GENERATED: &[&str] = &[
    "CertIssuerPublicKey",
    "CertIssuerSubject",
    "CompletedAt",
    "Created",
    "CreatedAt",
    "Index",
    "LastExecution",
    "Manager",
    "PID",
    "StartedAt",
    "Timestamp",
    "TrustRoot",
    "UpdatedAt",
    "Worker",
    "time",
    "timeNano",
];
/// Keys that later versions of Docker always emit, whichever API version the client uses.
const NEWER: &[&str] = &["EnableIPv4"];

/// One place at which two responses differ.
#[derive(Debug, PartialEq)]
pub struct Difference {
    /// A JSON pointer, `status`, or the name of a header.
    pub place: String,
    pub swarm: String,
    pub peer: String,
}

impl Difference {
    /// Returns whether the place is `pattern` or below it. `*` matches any segment.
    pub fn is_within(&self, pattern: &str) -> bool {
        let mut segments = self.place.split('/');
        pattern.split('/').all(|wanted| {
            segments
                .next()
                .is_some_and(|segment| wanted == "*" || wanted == segment)
        })
    }
}

/// Compares responses, and keeps the correspondence of their ids.
pub struct Comparer {
    /// peer's id or hostname for each of Swarm's.
    ids: BTreeMap<String, String>,
    /// The strings in the bodies of all requests.
    requested: BTreeSet<String>,
}

impl Comparer {
    /// Creates a comparer for the clusters whose nodes have these hostnames: Swarm's, then peer's.
    pub fn new((swarm, peer): (&str, &str)) -> Self {
        Self {
            ids: BTreeMap::from([(swarm.to_owned(), peer.to_owned())]),
            requested: BTreeSet::new(),
        }
    }

    /// Records the strings of a request. Responses must repeat these exactly.
    pub fn note_request(&mut self, body: &str) {
        self.requested.extend(body.split('"').map(str::to_owned));
    }

    /// Compares two errors. Both must contain `text`, which defaults to Swarm's whole message.
    pub fn messages(&self, swarm: &Value, peer: &Value, text: Option<&str>) -> Option<Difference> {
        let [swarm, peer] = [swarm, peer].map(|body| body["message"].as_str().unwrap_or_default());
        let swarm = self.translate(swarm.trim());
        let text = text.unwrap_or(&swarm);
        let is_same = swarm.contains(text) && peer.contains(text);
        (!is_same).then(|| Difference {
            place: "/message".to_owned(),
            swarm,
            peer: peer.to_owned(),
        })
    }

    /// Compares two bodies, or their parts at the JSON pointer `place`.
    pub fn bodies(&mut self, place: &str, swarm: &Value, peer: &Value) -> Vec<Difference> {
        let mut found = Vec::new();
        match (swarm, peer) {
            // Swarm lists objects in the order of their random ids.
            (Value::Array(swarm), Value::Array(peer)) if place.is_empty() => {
                let (mut swarm, mut peer) = (swarm.clone(), peer.clone());
                swarm.sort_by_key(|object| self.translate(&sort_key(object)));
                peer.sort_by_key(sort_key);
                self.walk(place, Some(&swarm.into()), Some(&peer.into()), &mut found);
            }
            _ => self.walk(place, Some(swarm), Some(peer), &mut found),
        }
        found
    }

    fn walk(
        &mut self,
        place: &str,
        swarm: Option<&Value>,
        peer: Option<&Value>,
        found: &mut Vec<Difference>,
    ) {
        let key = place.rsplit('/').next().unwrap_or_default();
        let is_same = match (swarm, peer) {
            _ if matches!(place, "/Warning" | "/Warnings") => true,
            (None, _) if NEWER.contains(&key) || (key.starts_with("Peer") && key != "Peers") => {
                true
            }
            (Some(Value::Object(swarm)), Some(Value::Object(peer))) => {
                for key in swarm.keys().chain(peer.keys()).collect::<BTreeSet<_>>() {
                    self.walk(
                        &format!("{place}/{key}"),
                        swarm.get(key),
                        peer.get(key),
                        found,
                    );
                }
                true
            }
            (Some(Value::Array(swarm)), Some(Value::Array(peer))) => {
                for index in 0..swarm.len().max(peer.len()) {
                    self.walk(
                        &format!("{place}/{index}"),
                        swarm.get(index),
                        peer.get(index),
                        found,
                    );
                }
                true
            }
            (Some(swarm), Some(peer)) if GENERATED.contains(&key) => {
                let form =
                    |value: &Value| (std::mem::discriminant(value), value == "" || value == 0);
                form(swarm) == form(peer)
            }
            (Some(Value::String(swarm)), Some(Value::String(peer))) => {
                self.strings_match(swarm, peer)
            }
            (Some(Value::Number(swarm)), Some(Value::Number(peer)))
                if swarm.is_f64() || peer.is_f64() =>
            {
                swarm.as_f64() == peer.as_f64()
            }
            _ => swarm == peer,
        };
        if !is_same {
            let [swarm, peer] =
                [swarm, peer].map(|value| value.map_or("absent".to_owned(), Value::to_string));
            found.push(Difference {
                place: place.to_owned(),
                swarm,
                peer,
            });
        }
    }

    fn strings_match(&mut self, swarm: &str, peer: &str) -> bool {
        if self.requested.contains(swarm) {
            return swarm == peer;
        }
        if is_id(swarm) && swarm.len() == peer.len() && !self.ids.values().any(|id| id == peer) {
            self.ids
                .entry(swarm.to_owned())
                .or_insert_with(|| peer.to_owned());
        }
        self.translate(swarm) == peer
            || address_form(swarm).is_some_and(|form| address_form(peer) == Some(form))
    }

    /// Replaces Swarm's ids and hostname in `text` with peer's.
    fn translate(&self, text: &str) -> String {
        let is_separator = |c: char| !c.is_ascii_alphanumeric();
        let translate = |piece: &str| {
            let word = piece.trim_end_matches(is_separator);
            format!(
                "{}{}",
                self.ids.get(word).map_or(word, String::as_str),
                &piece[word.len()..]
            )
        };
        text.split_inclusive(is_separator).map(translate).collect()
    }
}

/// Returns whether `text` is the id of a cluster's object or of an engine's object.
fn is_id(text: &str) -> bool {
    matches!(text.len(), 25 | 64)
        && text
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase())
}

/// If `text` is an IP address, returns the character before its prefix length or port, if any.
fn address_form(text: &str) -> Option<Option<char>> {
    let (address, rest) = text.split_at(text.find(['/', ':']).unwrap_or(text.len()));
    address.parse::<IpAddr>().ok().map(|_| rest.chars().next())
}

/// Returns the key that orders a list of objects or tasks. Events have none and keep their order.
fn sort_key(object: &Value) -> String {
    format!(
        "{} {} {} {}",
        object["Name"], object["Spec"]["Name"], object["ServiceID"], object["Slot"]
    )
}

#[test]
fn comparer_ignores_generated_values_but_checks_references() {
    use serde_json::json;

    let mut comparer = Comparer::new(("node1", "node2"));
    comparer.note_request(r#"{"Subnet":"10.9.0.0/24"}"#);
    let mut places = |swarm: Value, peer: Value| -> Vec<String> {
        comparer
            .bodies("", &swarm, &peer)
            .into_iter()
            .map(|difference| difference.place)
            .collect()
    };
    let [a, b, x, y] = ["a", "b", "x", "y"].map(|letter| letter.repeat(25));
    let swarm = json!({ "ID": a, "Index": 1, "Addr": "10.0.0.1/24", "Host": "node1" });
    let peer =
        json!({ "ID": x, "Index": 2, "Addr": "10.1.0.1/20", "Host": "node2", "PeerNote": 1 });
    assert_eq!(places(swarm, peer), [""; 0]);
    assert_eq!(
        places(
            json!({ "Reference": a, "New": b }),
            json!({ "Reference": y, "New": x })
        ),
        ["/New", "/Reference"]
    );
    assert_eq!(
        places(
            json!({ "Subnet": "10.9.0.0/24" }),
            json!({ "Subnet": "10.8.0.0/24" })
        ),
        ["/Subnet"]
    );
    assert_eq!(
        places(
            json!({ "A": null, "Index": 1 }),
            json!({ "B": [], "Index": 0 })
        ),
        ["/A", "/B", "/Index"]
    );
}
