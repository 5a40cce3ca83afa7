//! The files of the web UI, embedded in the binary.
//!
//! They are served as they are in `assets/`, without a build step. `js/main.js` is the entry point.
//! The files contain no cluster data, so reading them needs no token.

use axum::Router;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::routing::get;

/// Forbids inline scripts and styles, other origins, and embedding in a frame.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

macro_rules! embed {
    ($($path:literal,)*) => {
        &[$((concat!("/", $path), include_str!(concat!("assets/", $path)))),*]
    };
}

/// The URL path and the content of each file.
const FILES: &[(&str, &str)] = embed![
    "css/base.css",
    "css/components.css",
    "css/icons.css",
    "css/views.css",
    "index.html",
    "js/actions.js",
    "js/api.js",
    "js/chart.js",
    "js/components.js",
    "js/conditions.js",
    "js/dom.js",
    "js/format.js",
    "js/login.js",
    "js/main.js",
    "js/model.js",
    "js/socket.js",
    "js/status.js",
    "js/theme.js",
    "js/view.js",
    "js/views/cluster.js",
    "js/views/crashes.js",
    "js/views/events.js",
    "js/views/history.js",
    "js/views/logs.js",
    "js/views/networks.js",
    "js/views/node.js",
    "js/views/releases.js",
    "js/views/rollout.js",
    "js/views/routes.js",
    "js/views/runs.js",
    "js/views/service.js",
    "js/views/service-actions.js",
    "js/views/stacks.js",
    "js/views/task.js",
    "js/views/tasks.js",
    "js/views/usage.js",
    "js/views/volumes.js",
    "logo.svg",
    "vendor/uPlot.iife.min.js",
    "vendor/uPlot.min.css",
];

/// Returns a route for each file. `index.html` is served as `/`.
pub fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let mut router = Router::new();

    for &(path, text) in FILES {
        let headers = [
            (CONTENT_TYPE, content_type(path)),
            (CACHE_CONTROL, "no-cache"),
            (CONTENT_SECURITY_POLICY, POLICY),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (REFERRER_POLICY, "no-referrer"),
        ];
        let handler = get(move || async move { (headers, text) });
        router = router.route(path.trim_end_matches("index.html"), handler);
    }

    router
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/html; charset=utf-8",
    }
}
