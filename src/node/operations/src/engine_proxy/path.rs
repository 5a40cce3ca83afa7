//! The paths of the Docker Engine API.

use super::ApiVersion;
use hyper::Uri;
use percent_encoding::percent_decode_str;

/// Returns the percent-decoded path segments, without a version prefix such as `v1.47`.
pub fn segments(uri: &Uri) -> Vec<String> {
    let mut segments = uri
        .path()
        .split('/')
        .filter(|segment| !segment.is_empty())
        .peekable();
    if segments
        .peek()
        .is_some_and(|first| version(first).is_some())
    {
        segments.next();
    }

    segments
        .map(|segment| percent_decode_str(segment).decode_utf8_lossy().into_owned())
        .collect()
}

/// Returns whether the engine, which decodes and cleans a path itself, leaves this segment
/// unchanged.
pub fn is_plain(segment: &str) -> bool {
    !segment.starts_with('.')
        && segment
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

/// Returns the API version at the start of a path, if it has one.
pub fn version_prefix(uri: &Uri) -> Option<ApiVersion> {
    uri.path()
        .split('/')
        .find(|segment| !segment.is_empty())
        .and_then(version)
}

fn version(segment: &str) -> Option<ApiVersion> {
    segment.strip_prefix('v').and_then(ApiVersion::parse)
}
