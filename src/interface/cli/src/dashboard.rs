//! `peer dashboard`: the dashboard's URL, or with `--open` a local server for it.
//!
//! That server passes the browser's requests to the API, so the dashboard has the rights of this
//! client. Other users of this machine can connect to it too. It therefore requires a token of its
//! own for everything but the page's files.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use clap::Args;
use http_body_util::{BodyExt, Either, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, LOCATION};
use hyper::server::conn::http1;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use peer_api_types::{DashboardResponse, WhoAmI};
use peer_io_util::web_socket::{self, RequestBody};
use ring::rand::SystemRandom;
use serde_json::json;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::sync::Arc;
use tokio::net::TcpListener;

/// The API's path for the dashboard's routes.
const API_PREFIX: &str = "/peer/ui";
/// The starts of the paths of the page's files.
const FILE_PREFIXES: [&str; 4] = ["/css/", "/js/", "/vendor/", "/logo.svg"];
/// The largest body of an action.
const MAX_BODY_BYTES: usize = 64 * 1024;

const EXAMPLES: &str = "\
Examples:
  peer dashboard --open                   open it in a browser, with this client's rights
  peer -H ssh://ann@node1 dashboard --open
  peer dashboard                          print the URL for a browser on the node";

/// Open the dashboard, or print the URL of this node's dashboard
///
/// Without --open, the URL contains a token with the rights of an administrator. Keep it secret.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct DashboardArgs {
    /// Serve the dashboard on this machine until Ctrl-C, and open it in $BROWSER or the default
    /// browser; it shows and allows what this client may
    #[arg(long)]
    open: bool,
}

type Body = Either<Incoming, Full<Bytes>>;

/// The local server.
struct Relay {
    client: Client,
    token: String,
    /// The path that leads to the token once. Other users can read a browser's command line.
    entry_path: Mutex<Option<String>>,
}

/// Runs `peer dashboard`.
pub async fn run(
    args: &DashboardArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    if args.open {
        return serve(client, console).await;
    }

    let response: DashboardResponse = client.get("/peer/dashboard").await.map_err(|error| {
        if error.is_forbidden() {
            CliError::from(error).hint("to see what this client may, run: peer dashboard --open")
        } else {
            error.into()
        }
    })?;
    console.line(&response.link)
}

async fn serve(client: &Client, console: &mut Console) -> Result<(), CliError> {
    // These fail before a browser opens, if the client has no access or the node no dashboard.
    let viewer: WhoAmI = client.get("/peer/whoami").await?;
    client.get_text(&format!("{API_PREFIX}/viewer")).await?;

    let failed = |error| CliError::new(format!("cannot serve the dashboard: {error}"));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .await
        .map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;

    let entry_path = format!("/{}", random_text()?);
    let relay = Arc::new(Relay {
        client: client.clone(),
        token: random_text()?,
        entry_path: Mutex::new(Some(entry_path.clone())),
    });

    console.line(&format!("http://{address}/#token={}", relay.token))?;
    console.note(&format!(
        "The dashboard has the rights of {} ({}). Press Ctrl-C to close it.",
        viewer.name, viewer.scope.role
    ));
    if let Err(error) = start_browser(&format!("http://{address}{entry_path}")) {
        console.note(&format!(
            "Cannot start a browser ({error}): open the link yourself."
        ));
    }

    loop {
        let (stream, _) = listener.accept().await.map_err(failed)?;
        let relay = relay.clone();
        tokio::spawn(async move {
            let respond = |request| relay.respond(request);
            web_socket::serve(&http1::Builder::new(), TokioIo::new(stream), respond).await
        });
    }
}

fn random_text() -> Result<String, CliError> {
    let random = ring::rand::generate::<[u8; 16]>(&SystemRandom::new());
    let random = random.map_err(|_| CliError::new("the system has no source of random numbers"))?;
    Ok(hex::encode(random.expose()))
}

fn start_browser(url: &str) -> std::io::Result<()> {
    let default = if cfg!(target_os = "macos") {
        "open"
    } else {
        "xdg-open"
    };
    let chosen = std::env::var_os("BROWSER").filter(|it| !it.is_empty());

    Command::new(chosen.unwrap_or_else(|| default.into()))
        .arg(url)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map(drop)
}

impl Relay {
    async fn respond(&self, request: Request<RequestBody>) -> Response<Body> {
        let path = request.uri().path().to_owned();

        let entry = self.entry_path.lock().take_if(|entry| *entry == path);
        if entry.is_some() {
            return self.redirect_to_token();
        }

        let is_file = path == "/" || FILE_PREFIXES.iter().any(|it| path.starts_with(it));
        if !is_file && !self.has_token(&request) {
            let message = "open the link that `peer dashboard --open` has printed";
            return error_response(StatusCode::UNAUTHORIZED, message);
        }

        let method = request.method().clone();
        let target = format!("{API_PREFIX}{}", request.uri());
        let Ok(body) = Limited::new(request.into_body(), MAX_BODY_BYTES)
            .collect()
            .await
        else {
            return error_response(StatusCode::BAD_REQUEST, "cannot read the request's body");
        };

        match self.client.relay(method, &target, body.to_bytes()).await {
            Ok(response) => response.map(Either::Left),
            Err(error) => error_response(StatusCode::BAD_GATEWAY, CliError::from(error).message()),
        }
    }

    /// Compares digests, so that the time of the comparison reveals nothing about the token.
    fn has_token(&self, request: &Request<RequestBody>) -> bool {
        let sent = request
            .headers()
            .get(AUTHORIZATION)
            .map(HeaderValue::as_bytes);
        let expected = format!("Bearer {}", self.token);

        peer_crypto::digest(&[sent.unwrap_or_default()])
            == peer_crypto::digest(&[expected.as_bytes()])
    }

    fn redirect_to_token(&self) -> Response<Body> {
        let mut response = error_response(StatusCode::SEE_OTHER, "");
        if let Ok(location) = format!("/#token={}", self.token).parse() {
            response.headers_mut().insert(LOCATION, location);
        }
        response
    }
}

fn error_response(status: StatusCode, message: &str) -> Response<Body> {
    let body = json!({"message": message}).to_string();

    let mut response = Response::new(Either::Right(Full::from(body)));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
