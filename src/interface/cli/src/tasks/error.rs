//! Shortens a task's error so that it fits in a table cell or a progress line.
//!
//! Engine errors end with the root cause, so plain truncation would remove the useful part. The
//! generic prefixes are removed first.

/// Generic prefixes that the engine puts before the root cause.
const GENERIC_PREFIXES: [&str; 9] = [
    "Error response from daemon: ",
    "invalid mount config for type \"bind\": ",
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
pub fn shorten(error: &str, max_chars: usize) -> String {
    let line = error.replace('\n', " ");
    if line.chars().count() <= max_chars {
        return line;
    }

    let cause = root_cause(&line);
    // One character is reserved for the ellipsis, which a cause that fits does not need.
    let kept_chars = max_chars.saturating_sub(1);
    if cause.chars().count() <= kept_chars + 1 {
        return cause;
    }

    // The ellipsis takes the place of the last character that fits.
    let kept: String = cause.chars().take(kept_chars).collect();
    format!("{kept}…")
}

/// Returns the fix for an error, if the engine's text lacks it.
pub fn advice(error: &str) -> Option<&'static str> {
    /// The words with which the registries and both image stores refuse a pull.
    const DENIALS: [&str; 6] = [
        "no basic auth credentials",
        "pull access denied",
        "failed to authorize",
        "401 Unauthorized",
        "\": unauthorized",
        "\": denied",
    ];

    if DENIALS.iter().any(|denial| error.contains(denial)) {
        return Some(
            "if the image is private, run `docker login`, and repeat with --with-registry-auth",
        );
    }

    if error.contains("bind source path does not exist") {
        return Some(
            "create the path on the nodes, or set bind.create_host_path in the Compose file",
        );
    }

    None
}

/// Splits an error that names `peer volume` commands into its cause and that advice.
pub fn split_volume_advice(error: &str) -> Option<(&str, &str)> {
    error
        .rsplit_once(": ")
        .filter(|(_, advice)| advice.contains("`peer volume "))
}

/// Removes the names of the engine's layers from the start of an error.
pub fn without_generic_prefixes(error: &str) -> &str {
    let mut cause = error;
    while let Some(rest) = GENERIC_PREFIXES
        .iter()
        .find_map(|prefix| cause.strip_prefix(prefix))
    {
        cause = rest;
    }

    cause
}

/// Extracts the root cause from an engine error. Image names are removed, because they can be long
/// and the table has an image column.
fn root_cause(error: &str) -> String {
    let cause = without_generic_prefixes(error);

    // Skip the endpoint's name and id. The cause follows them.
    let cause = match cause.split_once("programming external connectivity on endpoint ") {
        Some((_, rest)) => rest.split_once("): ").map_or(cause, |(_, reason)| reason),
        None => cause,
    };
    let cause = cause
        .strip_prefix("Error starting userland proxy: ")
        .unwrap_or(cause);
    let cause = cause.strip_suffix(": unknown").unwrap_or(cause);

    // An error of a registry starts with a long URL, as in `Get "https://...": cause`.
    let is_request = cause.starts_with("Get \"") || cause.starts_with("Head \"");
    let cause = match cause.split_once("\": ") {
        Some((_, reason)) if is_request => reason,
        _ => cause,
    };

    let is_manifest = cause.contains("manifest unknown") || cause.contains("manifest for ");
    if cause.contains("pull access denied for ") {
        "image not found or access denied".to_owned()
    } else if is_manifest && cause.contains(" not found") {
        "image not found: no such tag or digest".to_owned()
    } else if cause.starts_with("No such image: ") {
        "image not found".to_owned()
    } else {
        cause.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_pull_keeps_its_reason_and_names_the_flag() {
        let error = "Get \"https://example.com/v2/app/manifests/1\": no basic auth credentials";

        assert_eq!(shorten(error, 50), "no basic auth credentials");
        assert!(advice(error).unwrap().contains("--with-registry-auth"));
    }

    #[test]
    fn missing_bind_source_keeps_its_path_and_names_the_option() {
        let error =
            "invalid mount config for type \"bind\": bind source path does not exist: /srv/a";

        assert!(shorten(error, 50).ends_with("/srv/a"));
        assert!(advice(error).unwrap().contains("create_host_path"));
    }

    #[test]
    fn long_error_is_reduced_to_root_cause() {
        assert_eq!(shorten("no suitable\nnode", 50), "no suitable node");
        for (error, expected) in [
            (
                "pull access denied for registry.example.com/shop/web, repository does not exist or may require 'docker login'",
                "image not found or access denied",
            ),
            (
                "manifest for registry.example.com/shop/web:9 not found: manifest unknown: manifest unknown",
                "image not found: no such tag or digest",
            ),
            (
                "No such image: registry.example.com/shop/web:1.2.3-rc1",
                "image not found",
            ),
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
            assert_eq!(shorten(error, 50), expected);
        }
    }
}
