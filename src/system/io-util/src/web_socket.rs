//! An HTTP server on which a browser can also send a `GET` request through a WebSocket.
//!
//! A browser opens six HTTP connections to one server for all of its tabs, so a few endless
//! responses block every other request. WebSockets do not count towards that limit.
//!
//! The client's first message is the request's `Authorization` header, which may be empty. The
//! server's first message is the status code, and the others are the parts of the body.

use futures_util::{SinkExt, StreamExt};
use http_body_util::{BodyExt, Either, Empty};
use hyper::body::{Body, Bytes, Incoming};
use hyper::header::{AUTHORIZATION, HOST, HeaderMap, HeaderValue, ORIGIN};
use hyper::http::request::Parts;
use hyper::rt::{Read, Write};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use std::error::Error;
use std::time::Duration;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

/// Timeout for the client's first message.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a client's message.
const MAX_MESSAGE_BYTES: usize = 4096;

/// The body of a request. One that has come through a WebSocket has none.
pub type RequestBody = Either<Incoming, Empty<Bytes>>;

type Socket = WebSocketStream<TokioIo<Upgraded>>;
type AnyError = Box<dyn Error + Send + Sync>;

/// A request whose connection is about to become a WebSocket.
struct Handshake {
    request: Parts,
    upgrade: OnUpgrade,
}

/// Serves one connection until it closes. `respond` handles both kinds of request.
///
/// # Errors
/// Fails if the client disconnects early or breaks the protocol.
pub async fn serve<B, F>(
    server: &http1::Builder,
    connection: impl Read + Write + Unpin + Send + 'static,
    respond: impl Fn(Request<RequestBody>) -> F,
) -> Result<(), AnyError>
where
    F: Future<Output = Response<B>>,
    B: Body<Data = Bytes, Error: Into<AnyError>> + Unpin + 'static,
{
    let handshake = Mutex::new(None);
    let service = service_fn(|mut request: Request<Incoming>| {
        let handshake = &handshake;
        let respond = &respond;
        async move {
            let Ok(response) = create_response_with_body(&request, Empty::<Bytes>::new) else {
                let response = respond(request.map(Either::Left)).await;
                return Ok::<_, !>(response.map(Either::Left));
            };

            *handshake.lock() = Some(Handshake {
                upgrade: hyper::upgrade::on(&mut request),
                request: request.into_parts().0,
            });
            Ok(response.map(Either::Right))
        }
    });
    server
        .serve_connection(connection, service)
        .with_upgrades()
        .await?;

    let Some(Handshake {
        mut request,
        upgrade,
    }) = handshake.into_inner()
    else {
        return Ok(());
    };
    let config = WebSocketConfig::default()
        .read_buffer_size(MAX_MESSAGE_BYTES)
        .max_frame_size(Some(MAX_MESSAGE_BYTES))
        .max_message_size(Some(MAX_MESSAGE_BYTES));
    let upgraded = TokioIo::new(upgrade.await?);
    let mut socket = Socket::from_raw_socket(upgraded, Role::Server, Some(config)).await;

    receive_authorization(&mut socket, &mut request.headers).await?;
    let response = respond(Request::from_parts(request, Either::Right(Empty::new()))).await;
    send_response(socket, response).await
}

/// Reads the client's first message into `headers`.
async fn receive_authorization(
    socket: &mut Socket,
    headers: &mut HeaderMap,
) -> Result<(), AnyError> {
    let message = tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, socket.next()).await?;
    let authorization = message
        .ok_or("the client has closed the socket")??
        .into_data();

    if !authorization.is_empty() {
        headers.insert(AUTHORIZATION, HeaderValue::from_bytes(&authorization)?);
        return Ok(());
    }

    // Any web site can open a WebSocket and read from it. It must not get what a browser on this
    // machine may read without a token.
    if !has_same_origin(headers) {
        return Err("a page of another origin has sent no token".into());
    }
    Ok(())
}

fn has_same_origin(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name)?.to_str().ok();
    let origin = text(ORIGIN).and_then(|origin| origin.split_once("://"));
    origin.is_some_and(|(_, host)| Some(host) == text(HOST))
}

/// Sends the status and the body, until the body ends or the client closes the socket.
async fn send_response<B>(mut socket: Socket, response: Response<B>) -> Result<(), AnyError>
where
    B: Body<Data = Bytes, Error: Into<AnyError>> + Unpin,
{
    socket
        .send(Message::text(response.status().as_str()))
        .await?;

    let mut parts = response.into_body().into_data_stream();
    loop {
        let part = tokio::select! {
            part = parts.next() => part.transpose().map_err(Into::into)?,
            message = socket.next() => match message.transpose()? {
                // The library replies to a ping and to the close.
                Some(_) => continue,
                None => return Ok(()),
            },
        };

        match part {
            Some(bytes) => socket.send(Message::Binary(bytes)).await?,
            None => return Ok(socket.close(None).await?),
        }
    }
}
