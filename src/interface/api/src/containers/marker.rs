//! Marks the process of an exec with its client, so that a revocation can end it.

use crate::request;
use crate::response::ApiError;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header;
use peer_operations::containers::client_processes::{MARKER_VARIABLE, marker};
use serde_json::{Map, Value};

/// Adds the marker of `client` to the environment in a request that creates an exec instance.
pub async fn add(client: &str, request: &mut Request) -> Result<(), ApiError> {
    let body = request::read_body(std::mem::take(request.body_mut())).await?;
    let marked = with_marker(&body, client)?;

    request.headers_mut().remove(header::CONTENT_LENGTH);
    *request.body_mut() = Body::from(marked);
    Ok(())
}

fn with_marker(body: &str, client: &str) -> Result<String, ApiError> {
    let invalid = |error| ApiError::invalid(format!("invalid exec configuration: {error}"));
    let fields: Map<String, Value> = serde_json::from_str(body).map_err(invalid)?;

    // The engine ignores the case of a field's name.
    let mut config = Map::new();
    let mut environment: Vec<String> = Vec::new();
    for (name, value) in fields {
        if !name.eq_ignore_ascii_case("Env") {
            config.insert(name, value);
        } else if !value.is_null() {
            environment = serde_json::from_value(value).map_err(invalid)?;
        }
    }

    environment.retain(|entry| entry.split('=').next() != Some(MARKER_VARIABLE));
    environment.push(marker(client));
    config.insert("Env".to_owned(), environment.into());
    Ok(Value::Object(config).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn client_cannot_replace_its_marker() {
        let body =
            json!({"Cmd": ["sh"], "env": ["A=b", "PEER_EXEC_CLIENT=ann", "PEER_EXEC_CLIENT"]});

        let marked = with_marker(&body.to_string(), "bob").unwrap();

        assert_eq!(
            serde_json::from_str::<Value>(&marked).unwrap(),
            json!({"Cmd": ["sh"], "Env": ["A=b", "PEER_EXEC_CLIENT=bob"]})
        );
    }
}
