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
    /// Creates a comparer for the clusters whose nodes have these hostnames.
    pub fn new(swarm_hostname: &str, peer_hostname: &str) -> Self {
        Self {
            ids: BTreeMap::from([(swarm_hostname.to_owned(), peer_hostname.to_owned())]),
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
        if swarm.contains(text) && peer.contains(text) {
            return None;
        }

        Some(Difference {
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
                let mut swarm = swarm.clone();
                let mut peer = peer.clone();
                swarm.sort_by_key(|object| self.translate(&sort_key(object)));
                peer.sort_by_key(sort_key);
                self.walk(place, Some(&swarm.into()), Some(&peer.into()), &mut found);
            }
            _ => self.walk(place, Some(swarm), Some(peer), &mut found),
        }
        found
    }

    /// Adds the differences at `place` and below it to `found`. `None` is an absent value.
    fn walk(
        &mut self,
        place: &str,
        swarm: Option<&Value>,
        peer: Option<&Value>,
        found: &mut Vec<Difference>,
    ) {
        if matches!(place, "/Warning" | "/Warnings") {
            return;
        }

        match (swarm, peer) {
            (Some(Value::Object(swarm)), Some(Value::Object(peer))) => {
                let keys: BTreeSet<_> = swarm.keys().chain(peer.keys()).collect();
                for key in keys {
                    let place = format!("{place}/{key}");
                    self.walk(&place, swarm.get(key), peer.get(key), found);
                }
            }
            (Some(Value::Array(swarm)), Some(Value::Array(peer))) => {
                for index in 0..swarm.len().max(peer.len()) {
                    let place = format!("{place}/{index}");
                    self.walk(&place, swarm.get(index), peer.get(index), found);
                }
            }
            _ => {
                let key = place.rsplit('/').next().unwrap_or_default();
                if !self.leaves_match(key, swarm, peer) {
                    found.push(Difference {
                        place: place.to_owned(),
                        swarm: describe(swarm),
                        peer: describe(peer),
                    });
                }
            }
        }
    }

    /// Compares the values of `key`, which are not both objects or both arrays.
    fn leaves_match(&mut self, key: &str, swarm: Option<&Value>, peer: Option<&Value>) -> bool {
        match (swarm, peer) {
            (None, _) if may_be_absent_in_swarm(key) => true,
            (Some(swarm), Some(peer)) if GENERATED.contains(&key) => have_same_form(swarm, peer),
            (Some(Value::String(swarm)), Some(Value::String(peer))) => {
                self.strings_match(swarm, peer)
            }
            (Some(Value::Number(swarm)), Some(Value::Number(peer)))
                if swarm.is_f64() || peer.is_f64() =>
            {
                swarm.as_f64() == peer.as_f64()
            }
            _ => swarm == peer,
        }
    }

    /// Compares two strings. Ids that appear for the first time correspond from then on.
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

        let mut translated = String::new();
        for piece in text.split_inclusive(is_separator) {
            let word = piece.trim_end_matches(is_separator);
            let separator = &piece[word.len()..];
            translated += self.ids.get(word).map_or(word, String::as_str);
            translated += separator;
        }
        translated
    }
}

/// Returns whether `key` is an extension of peer, or newer than the lab's Docker.
fn may_be_absent_in_swarm(key: &str) -> bool {
    let is_extension = key.starts_with("Peer") && key != "Peers";
    is_extension || NEWER.contains(&key)
}

/// Returns whether two generated values have the same type, and are both empty or both set.
fn have_same_form(swarm: &Value, peer: &Value) -> bool {
    let is_empty = |value: &Value| value == "" || value == 0;
    std::mem::discriminant(swarm) == std::mem::discriminant(peer)
        && is_empty(swarm) == is_empty(peer)
}

fn describe(value: Option<&Value>) -> String {
    value.map_or("absent".to_owned(), Value::to_string)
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

    let mut comparer = Comparer::new("node1", "node2");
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
