//! Parser for `--publish`, in Docker's short form (`9000:5000/udp`, `8080-8082:80-82`) and long
//! form (`published=9000,target=5000`).
//!
//! The long form also accepts routing mesh options (`protocol=http,sticky=source`). They are stored
//! in a service label.

use super::csv;
use crate::json::{Object, child_object, put, put_nonzero, str_at, u64_at};
use peer_model::spec::PortOptions;
use serde_json::Value;

/// One published port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// The port inside the container.
    pub target: u16,
    /// The port on the nodes. With 0, a free port is assigned.
    pub published: u16,
    /// The transport protocol: "tcp", "udp" or "sctp".
    pub protocol: String,
    /// The publish mode: "ingress" or "host".
    pub mode: String,
    /// True if the flag specified the mode. Otherwise `--publish-rm` matches both modes.
    pub mode_given: bool,
    /// The port's routing mesh options.
    pub options: PortOptions,
}

/// The ports of one `--publish` flag, which may specify a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ports(pub Vec<Port>);

impl std::str::FromStr for Ports {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains('=') {
            parse_long_form(text).map(|port| Self(vec![port]))
        } else {
            parse_short_form(text).map(Self)
        }
    }
}

fn parse_long_form(text: &str) -> Result<Port, String> {
    let mut port = Port {
        target: 0,
        published: 0,
        protocol: "tcp".to_owned(),
        mode: "ingress".to_owned(),
        mode_given: false,
        options: PortOptions::default(),
    };
    let (mut options, mut target) = (Vec::new(), None);
    for field in csv::split_fields(text)? {
        let (key, value) = field.split_once('=').ok_or_else(|| format!("{field:?}: expected KEY=VALUE"))?;
        let value = value.trim().to_ascii_lowercase();
        match key.trim().to_ascii_lowercase().as_str() {
            "target" => target = Some(parse_port_number("target", &value, 1)?),
            "published" => port.published = parse_port_number("published", &value, 0)?,
            "protocol" if ["http", "h2c"].contains(&value.as_str()) => options.push(format!("protocol={value}")),
            "protocol" => port.protocol = parse_protocol(&value)?,
            key @ ("sticky" | "prefer" | "proxy-protocol") => options.push(format!("{key}={value}")),
            "mode" if ["ingress", "host"].contains(&value.as_str()) => (port.mode, port.mode_given) = (value, true),
            "mode" => return Err(format!("invalid mode {value:?}: expected ingress or host")),
            other => {
                return Err(format!(
                    "unknown field {other:?}: expected target, published, protocol, mode, sticky, prefer or proxy-protocol"
                ));
            }
        }
    }
    port.options = PortOptions::parse(&options.join(","))?;
    if port.options != PortOptions::default() && port.mode == "host" {
        return Err("routing mesh options can't be used in host mode, because the port bypasses the mesh".to_owned());
    }
    if port.options.proxy_protocol.is_some() && port.protocol != "tcp" {
        return Err(format!("proxy-protocol requires a TCP port, but this port has protocol={}", port.protocol));
    }
    port.target = target.ok_or("target is missing: expected the port inside the container")?;
    Ok(port)
}

fn parse_short_form(text: &str) -> Result<Vec<Port>, String> {
    let (numbers, proto) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = parse_protocol(&proto.to_ascii_lowercase())?;
    let parts: Vec<&str> = numbers.split(':').collect();
    let (published, target) = match parts.as_slice() {
        [target] => (None, parse_range(target)?),
        [published, target] => {
            (Some(*published).filter(|p| !p.is_empty()).map(parse_range).transpose()?, parse_range(target)?)
        }
        _ => {
            return Err(
                "publishing on a specific address is not supported: the port is published on every node".to_owned()
            );
        }
    };
    let port = |published, target| Port {
        target,
        published,
        protocol: protocol.clone(),
        mode: "ingress".to_owned(),
        mode_given: false,
        options: PortOptions::default(),
    };
    let Some(published) = published else {
        return Ok(target.map(|target| port(0, target)).collect());
    };
    match (published.clone().count(), target.clone().count()) {
        (a, b) if a == b => Ok(published.zip(target).map(|(published, target)| port(published, target)).collect()),
        (_, 1) => Ok(published.map(|published| port(published, *target.start())).collect()),
        (a, b) => Err(format!("the port ranges differ in size: {a} published ports and {b} target ports")),
    }
}

fn parse_protocol(text: &str) -> Result<String, String> {
    if ["tcp", "udp", "sctp"].contains(&text) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "invalid protocol {text:?}: expected tcp, udp or sctp; for http or h2c, use the long form: protocol=http,published=80,target=5000"
    ))
}

fn parse_port_number(field: &str, text: &str, min: u16) -> Result<u16, String> {
    let number = text.parse().ok().filter(|port| *port >= min);
    number.ok_or_else(|| format!("invalid {field} port {text:?}: expected a number from {min} to 65535"))
}

fn parse_range(text: &str) -> Result<std::ops::RangeInclusive<u16>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let invalid = |text: &str| format!("invalid port {text:?}: expected a number from 1 to 65535");
    let number = |text: &str| text.parse().ok().filter(|port: &u16| *port > 0).ok_or_else(|| invalid(text));
    let (first, last) = (number(first)?, number(last)?);
    if first > last {
        return Err(format!("invalid range {text:?}: the first port is greater than the last"));
    }
    Ok(first..=last)
}

impl Port {
    /// Returns the port as a `PortConfig` of Docker's API.
    pub fn to_json(&self) -> Value {
        let mut port = Object::new();
        put(&mut port, "Protocol", self.protocol.as_str());
        put(&mut port, "TargetPort", self.target);
        put_nonzero(&mut port, "PublishedPort", self.published.into());
        put(&mut port, "PublishMode", self.mode.as_str());
        Value::Object(port)
    }

    /// Returns the key of the service label that stores the port's options.
    pub fn options_label(&self) -> String {
        PortOptions::label_key(self.published, self.target)
    }

    /// Stores the port's options in a service label, or removes the label if there are no options.
    pub fn put_options(&self, spec: &mut Object) {
        let options = self.options.to_string();
        if options.is_empty() {
            remove_options(spec, &self.options_label());
        } else {
            put(child_object(spec, "Labels"), &self.options_label(), options);
        }
    }

    /// Returns true if this port, given to `--publish-rm`, matches a port entry of a spec. The
    /// target and the protocol must match. The mode and the published port must match if they were
    /// specified.
    pub fn matches_for_removal(&self, entry: &Value) -> bool {
        let or_default = |text: &str, default: &str| if text.is_empty() { default.to_owned() } else { text.to_owned() };
        u64_at(entry, "/TargetPort") == u64::from(self.target)
            && or_default(str_at(entry, "/Protocol"), "tcp") == self.protocol
            && (!self.mode_given || or_default(str_at(entry, "/PublishMode"), "ingress") == self.mode)
            && (self.published == 0 || u64_at(entry, "/PublishedPort") == u64::from(self.published))
    }
}

/// Removes a port's options label, if present.
pub fn remove_options(spec: &mut Object, label: &str) {
    if let Some(Value::Object(labels)) = spec.get_mut("Labels") {
        labels.remove(label);
    }
}

/// Returns the key of the options label for a port entry of a spec.
pub fn options_label_of(entry: &Value) -> String {
    let port = |pointer: &str| u16::try_from(u64_at(entry, pointer)).unwrap_or_default();
    PortOptions::label_key(port("/PublishedPort"), port("/TargetPort"))
}

/// Returns the routing mesh options of a published port, from the service's labels. For an
/// automatically assigned port, the label is keyed by the target port.
pub fn mesh_options(service: &Value, published: u64, target: u64) -> Option<String> {
    let label = |published: u64| {
        let (published, target) = (u16::try_from(published).ok()?, u16::try_from(target).ok()?);
        let labels = service.pointer("/Spec/Labels")?.as_object()?;
        labels.get(&PortOptions::label_key(published, target))?.as_str().map(str::to_owned)
    };
    label(published).or_else(|| label(0)).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn ports(text: &str) -> Result<Vec<(u16, u16, String, String)>, String> {
        text.parse()
            .map(|ports: Ports| ports.0.into_iter().map(|p| (p.published, p.target, p.protocol, p.mode)).collect())
    }

    fn ingress(published: u16, target: u16, protocol: &str) -> (u16, u16, String, String) {
        (published, target, protocol.to_owned(), "ingress".to_owned())
    }

    #[test]
    fn short_form_is_parsed() {
        assert_eq!(ports("9000:5000").unwrap(), [ingress(9000, 5000, "tcp")]);
        assert_eq!(ports("53:53/udp").unwrap(), [ingress(53, 53, "udp")]);
        assert_eq!(ports("5000").unwrap(), [ingress(0, 5000, "tcp")]);
        assert_eq!(ports("8080-8081:80-81").unwrap(), [ingress(8080, 80, "tcp"), ingress(8081, 81, "tcp")]);
        assert_eq!(ports("8080-8081:80").unwrap(), [ingress(8080, 80, "tcp"), ingress(8081, 80, "tcp")]);
        for input in ["", "0:80", "80:0", "70000:80", "a:b", "80/icmp", "127.0.0.1:80:80", "80-81:90-99", "81-80:1"] {
            assert!(ports(input).is_err(), "{input}");
        }
    }

    #[test]
    fn long_form_is_parsed() {
        let host = (9002, 5000, "tcp".to_owned(), "host".to_owned());
        assert_eq!(ports("mode=host,published=9002,target=5000,protocol=tcp").unwrap(), [host]);
        assert_eq!(ports("target=80").unwrap(), [ingress(0, 80, "tcp")]);
        for input in ["published=80", "target=80,mode=mesh", "target=80,colour=red", "target=x"] {
            assert!(ports(input).is_err(), "{input}");
        }
    }

    #[test]
    fn mesh_options_are_stored_in_label() {
        let port = |text: &str| text.parse::<Ports>().map(|ports| ports.0[0].clone());
        let http = port("published=80,target=8080,protocol=http,prefer=local").unwrap();
        assert_eq!((http.protocol.as_str(), http.options_label().as_str()), ("tcp", "peer.port.80"));
        let mut spec = Object::new();
        http.put_options(&mut spec);
        port("target=9,sticky=source").unwrap().put_options(&mut spec);
        let labels = json!({ "peer.port.80": "protocol=http,prefer=local", "peer.port.target.9": "sticky=source" });
        assert_eq!(spec["Labels"], labels);
        let service = json!({ "Spec": { "Labels": labels } });
        assert_eq!(mesh_options(&service, 80, 8080).as_deref(), Some("protocol=http,prefer=local"));
        assert_eq!(mesh_options(&service, 30_000, 9).as_deref(), Some("sticky=source"));
        assert_eq!(mesh_options(&service, 81, 8080), None);
        port("80:8080").unwrap().put_options(&mut spec);
        assert_eq!(spec["Labels"].as_object().unwrap().len(), 1);
        for (input, expected) in [
            ("target=80,sticky=cookie", "source or none"),
            ("target=80,protocol=http,proxy-protocol=v1", "X-Forwarded-For"),
            ("target=53,protocol=udp,proxy-protocol=v2", "protocol=udp"),
            ("published=80,target=0", "from 1 to 65535"),
            ("published=80", "target is missing"),
            ("published=80,target=80,mode=host,protocol=http", "host mode"),
        ] {
            assert!(port(input).unwrap_err().contains(expected), "{input}");
        }
    }

    #[test]
    fn publish_rm_matches_only_specified_fields() {
        let entry = json!({ "Protocol": "tcp", "TargetPort": 5000, "PublishedPort": 9002, "PublishMode": "host" });
        let removes = |text: &str| text.parse::<Ports>().unwrap().0[0].matches_for_removal(&entry);
        assert!(removes("5000") && removes("9002:5000") && removes("target=5000,mode=host"));
        assert!(!removes("5000/udp") && !removes("9000:5000") && !removes("target=5000,mode=ingress"));
    }
}
