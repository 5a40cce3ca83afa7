//! Shortens a task's error so that it fits in a table cell or a progress line.
//!
//! Engine errors end with the root cause, so plain truncation would remove the useful part. The
//! generic prefixes are removed first.

/// Generic prefixes that the engine puts before the root cause.
const AROUND: [&str; 8] = [
    "Error response from daemon: ",
    "starting container failed: ",
    "failed to create task for container: ",
    "failed to create shim task: ",
    "OCI runtime create failed: ",
    "runc create failed: ",
    "unable to start container process: ",
    "container init: ",
];

/// Returns `error` as one line of at most `max_chars` characters. A longer error is reduced to its
/// root cause, and then truncated if necessary.
pub fn short(error: &str, chars: usize) -> String {
    let line = error.replace('\n', " ");
    if line.chars().count() <= chars {
        return line;
    }
    let told = gist(&line);
    match told.char_indices().nth(chars.saturating_sub(1)) {
        Some((end, last)) if end + last.len_utf8() < told.len() => {
            format!("{}…", told.get(..end).unwrap_or_default())
        }
        _ => told,
    }
}

/// Extracts the root cause from an engine error. Image names are removed, because they can be long
/// and the table has an image column.
fn gist(error: &str) -> String {
    let mut told = error;
    while let Some(rest) = AROUND.iter().find_map(|around| told.strip_prefix(around)) {
        told = rest;
    }
    // Skip the endpoint's name and id. The cause follows them.
    let told = match told.split_once("programming external connectivity on endpoint ") {
        Some((_, rest)) => rest.split_once("): ").map_or(told, |(_, reason)| reason),
        None => told,
    };
    let told = told.strip_prefix("Error starting userland proxy: ").unwrap_or(told);
    let told = told.strip_suffix(": unknown").unwrap_or(told);
    let is_manifest = told.contains("manifest unknown") || told.contains("manifest for ");
    match () {
        () if told.contains("pull access denied for ") => "image not found or access denied".to_owned(),
        () if is_manifest && told.contains(" not found") => "image not found: no such tag or digest".to_owned(),
        () if told.starts_with("No such image: ") => "image not found".to_owned(),
        () => told.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_fits_is_left_alone_and_what_is_cut_has_its_reason() {
        assert_eq!(short("no suitable\nnode", 50), "no suitable node");
        for (error, want) in [
            (
                "pull access denied for registry.example.com/shop/web, repository does not exist or may require 'docker login'",
                "image not found or access denied",
            ),
            (
                "manifest for registry.example.com/shop/web:9 not found: manifest unknown: manifest unknown",
                "image not found: no such tag or digest",
            ),
            ("No such image: registry.example.com/shop/web:1.2.3-rc1", "image not found"),
            (
                "failed to create task for container: failed to create shim task: OCI runtime create failed: runc create failed: unable to start container process: exec: \"webb\": executable file not found: unknown",
                "exec: \"webb\": executable file not found",
            ),
            (
                "driver failed programming external connectivity on endpoint web.1.x (5ad0f3): Error starting userland proxy: listen tcp4 0.0.0.0:9030: bind: address already in use",
                "listen tcp4 0.0.0.0:9030: bind: address already i…",
            ),
            (
                "port 5000 accepted no connection within 30s: Connection refused (os error 111)",
                "port 5000 accepted no connection within 30s: Conn…",
            ),
        ] {
            assert_eq!(short(error, 50), want);
        }
    }
}
