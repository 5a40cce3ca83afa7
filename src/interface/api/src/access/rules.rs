//! The comparison of a client's grant with the [`Permission`] of a route.

use crate::request;
use crate::response::ApiError;
use crate::routes::{Permission, Reach};
use axum::http::StatusCode;
use peer_core::permissions;
use peer_model::trust::access::ClientRole;
use peer_model::trust::grant::Grant;

/// How the response to a permitted request is changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Filter {
    None,
    /// The response is one JSON value, from which sensitive fields are removed.
    Redact,
    /// The response has one event in each line, from which sensitive fields are removed.
    RedactEvents,
}

/// Checks a grant against a route, as far as that needs no state of the cluster. Returns the filter
/// for the response.
pub fn check(
    grant: &Grant,
    permission: Permission,
    method: &str,
    segments: &[&str],
) -> Result<Filter, ApiError> {
    if grant.role == ClientRole::Admin {
        return Ok(Filter::None);
    }

    let refusal = |reason: &str| {
        let message = format!(
            "{method} /{} is not permitted: {reason}",
            segments.join("/")
        );
        ApiError::new(StatusCode::FORBIDDEN, message)
    };
    let needed = permission.role();
    let Some(reach) = permission.reach().filter(|_| grant.role.includes(needed)) else {
        return Err(refusal(&role_reason(grant.role, needed)));
    };

    // The engine could turn any other path into a route with another permission.
    if reach != Reach::Pattern && !segments.iter().all(|segment| request::is_plain(segment)) {
        return Err(refusal("the path has a character that no name has"));
    }

    match reach {
        Reach::Unlimited if grant.is_limited() => {
            return Err(refusal(
                "it shows all stacks, and this client is limited to some: use `peer stack ps` or `peer status`",
            ));
        }
        Reach::Stack => permissions::check_stack(grant, named_object(segments))?,
        _ => {}
    }

    if segments == ["events"] {
        return Ok(Filter::RedactEvents);
    }
    Ok(filter(grant.role, permission))
}

/// Returns the stack or the volume in a path such as `/peer/stacks/NAME/releases`.
pub fn named_object<'a>(segments: &[&'a str]) -> &'a str {
    segments.get(2).copied().unwrap_or_default()
}

fn role_reason(role: ClientRole, needed: ClientRole) -> String {
    let access = match role {
        ClientRole::Read => "read-only access".to_owned(),
        role => format!("the role {}", role.as_str()),
    };
    format!(
        "this client has {access}, and needs the role {}",
        needed.as_str()
    )
}

fn filter(role: ClientRole, permission: Permission) -> Filter {
    match permission {
        // A client that changes a spec sends back what it has read.
        Permission::Read(Reach::Filtered | Reach::Stack) if role == ClientRole::Deploy => {
            Filter::None
        }
        Permission::Read(_) => Filter::Redact,
        _ => Filter::None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes;

    #[test]
    fn read_access_refuses_paths_that_the_engine_would_rewrite() {
        let is_readable = |path: &str| {
            let segments = request::segments(&path.parse().unwrap());
            let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
            let permission = routes::find("GET", &segments).permission;
            check(
                &Grant::of_role(ClientRole::Read),
                permission,
                "GET",
                &segments,
            )
            .is_ok()
        };
        for path in [
            "/v1.47/containers/web.1.abc/json",
            "/containers/json?all=1",
            "/%73ervices",
        ] {
            assert!(is_readable(path), "{path}");
        }
        for path in [
            "/containers/x%2Flogs%3F/json",
            "/containers/x%2Fexport%2F..%2Fx/stats",
            "/containers/../json",
            "/containers/%2E%2E/stats",
            "/containers/x/json/../logs",
            "/containers/x/json%2F..%2Flogs",
            "/networks/..%2Fcontainers%2Fx%2Flogs",
            "/v1.47/v1.47/containers/json",
            "/containers/x/attach/ws",
            "/",
        ] {
            assert!(!is_readable(path), "{path}");
        }
    }
}
