//! Fuzz target for routes, port options with their lists of networks, host names and paths. A text
//! that parses must be stored in a form that parses to the same value.
#![no_main]

use libfuzzer_sys::fuzz_target;
use peer_model::https::host::HostName;
use peer_model::https::url_path::normalize_path;
use peer_model::spec::{PortLabel, Route, RouteAddress};

fuzz_target!(|data: &[u8]| {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };

    if let Ok(route) = Route::parse(text) {
        let stored = Route::from_label(&route.label_key(), &route.to_string());
        assert_eq!(stored, Ok(Some(route)));
    }
    if let Ok(address) = text.parse::<RouteAddress>() {
        assert_eq!(address.to_string().parse::<RouteAddress>(), Ok(address));
    }
    if let Ok(label) = PortLabel::parse(text) {
        assert_eq!(PortLabel::parse(&label.to_string()), Ok(label));
    }

    // Nodes decode a name with `try_from`, which accepts only the canonical form.
    if let Ok(host) = HostName::parse(text) {
        assert_eq!(HostName::try_from(host.to_string()), Ok(host));
    }

    // A second normalization, as by a replica, must not find another path.
    if let Ok(path) = normalize_path(text) {
        assert_eq!(normalize_path(&path).as_deref(), Ok(&*path));
    }
});
