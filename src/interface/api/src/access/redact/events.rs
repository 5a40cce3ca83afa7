//! Removes commands and sealed labels from a stream of events.

use super::sealed::redact_labels;
use axum::body::{Body, Bytes};
use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use futures_util::TryStreamExt;
use serde_json::Value;

/// The actions of an engine's events that a colon and a command follow.
const EXEC_ACTIONS: [&str; 2] = ["exec_create", "exec_start"];

/// Redacts each line of a successful response.
pub fn event_stream(response: Response) -> Response {
    if !response.status().is_success() {
        return response;
    }

    let (mut parts, body) = response.into_parts();
    parts.headers.remove(CONTENT_LENGTH);

    let mut pending = Vec::new();
    let chunks = body.into_data_stream().map_ok(move |chunk| {
        pending.extend_from_slice(&chunk);
        let end = pending.iter().rposition(|byte| *byte == b'\n');
        let rest = pending.split_off(end.map_or(0, |end| end + 1));
        let complete = std::mem::replace(&mut pending, rest);

        let lines = complete.split_inclusive(|byte| *byte == b'\n');
        Bytes::from_iter(lines.flat_map(redact_line))
    });
    Response::from_parts(parts, Body::from_stream(chunks))
}

/// Returns the line of one event. A line that is no JSON is dropped.
fn redact_line(line: &[u8]) -> Vec<u8> {
    let Ok(original) = serde_json::from_slice::<Value>(line) else {
        return Vec::new();
    };

    // A health check and a backup's script are such commands.
    let mut event = original.clone();
    for key in ["Action", "status"] {
        if let Some(Value::String(text)) = event.get_mut(key)
            && let Some((action, _)) = text.split_once(':')
            && EXEC_ACTIONS.contains(&action)
        {
            *text = format!("{action}: {}", super::PLACEHOLDER);
        }
    }

    if let Some(attributes) = event.pointer_mut("/Actor/Attributes") {
        redact_labels(attributes);
    }

    if event == original {
        return line.to_vec();
    }
    format!("{event}\n").into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::spec::SEALED_LABEL;
    use serde_json::json;

    #[tokio::test]
    async fn event_in_several_chunks_loses_its_command_and_its_sealed_label() {
        let attributes = json!({SEALED_LABEL: r#"[{"Label":"a"}]"#, "a": "hunter2", "b": "shown"});
        let event = json!({
            "status": "exec_start: check hunter2",
            "Action": "exec_start: check hunter2",
            "Actor": {"Attributes": attributes},
        });
        let text = format!("{event}\n{{\"Action\": \"start\"}}\n");
        let chunks = Vec::from_iter(text.as_bytes().chunks(7).map(|it| Ok::<_, !>(it.to_vec())));
        let response = Response::new(Body::from_stream(futures_util::stream::iter(chunks)));

        let body = event_stream(response).into_body();

        let bytes = axum::body::to_bytes(body, 4096).await.unwrap();
        let output = String::from_utf8_lossy(&bytes);
        assert!(
            !output.contains("hunter2") && output.contains("shown"),
            "{output}"
        );
        assert!(output.ends_with("}\n{\"Action\": \"start\"}\n"), "{output}");
    }
}
