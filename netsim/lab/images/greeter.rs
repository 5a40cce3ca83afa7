//! The lab's test server: a static binary that reports its version on port 5000, over HTTP and UDP.
//!
//! Usage: `greeter VERSION [MODE]`. By default, SIGTERM starts a graceful shutdown. The server
//! finishes requests in flight, and closes a keep-alive connection after its next response if that
//! request arrives within one second. The modes are:
//!
//! - `crash`: exits with status 1 at startup.
//! - `exit`: exits immediately on SIGTERM.
//! - `slow`: takes five seconds to stop.
//!
//! SIGUSR1 has the same effect as SIGTERM. With `DEAF=1` in the environment, SIGTERM is ignored. A
//! request for `/slow` takes 1.5 s. For health checks, `greeter --check` exits with 0 if the port
//! is open, and `greeter --sick` always exits with 1.
//!
//! For canary tests, `FAIL_PERCENT=N` answers that share of the HTTP requests with status 500,
//! evenly spaced, and `DELAY_MS=N` delays each HTTP response. With `ACCEPT_LIMIT=N`, the server
//! closes its TCP port after that many connections, and keeps running.
//!
//! With `TCP_PORT=N`, the server accepts its TCP connections on that port.
//!
//! For network tests, the response to `/source`, and to the datagram `source`, is the client's IP
//! address. The response to `/large` has a megabyte. A datagram that starts with `log ` is printed.
//! The binary is also a client of port 5000:
//!
//! - `greeter --udp HOST TEXT [SOURCE]` sends a datagram from `SOURCE` and prints the response.
//! - `greeter --load HOST` resolves `HOST` and sends a request on a new connection, about 30 times
//!   per second. It prints one line per request, which starts with `FAILED` after an error.
//! - `greeter --latency HOST` prints the median microseconds of keep-alive requests over a second.
//! - `greeter --watch NAME` prints the Unix time when `NAME` has two addresses, and again when it
//!   has one.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

static STOPPING: AtomicBool = AtomicBool::new(false);
static ACTIVE_REQUESTS: AtomicUsize = AtomicUsize::new(0);
static OPEN_CONNECTIONS: AtomicUsize = AtomicUsize::new(0);
static TOTAL_REQUESTS: AtomicUsize = AtomicUsize::new(0);

const SIGUSR1: i32 = 10;
const SIGTERM: i32 = 15;
const SIG_IGN: usize = 1;

extern "C" {
    fn signal(number: i32, handler: usize) -> usize;
}

extern "C" fn stop_gracefully(_: i32) {
    STOPPING.store(true, Ordering::SeqCst);
}

extern "C" fn exit_immediately(_: i32) {
    std::process::exit(0);
}

fn send_datagram(host: &str, text: &str, source: &str) -> std::io::Result<String> {
    let socket = UdpSocket::bind((source, 0))?;
    socket.set_read_timeout(Some(Duration::from_secs(2)))?;

    let target = if host.contains(':') {
        host.to_owned()
    } else {
        format!("{host}:5000")
    };
    socket.connect(target)?;
    socket.send(text.as_bytes())?;

    let mut buffer = [0; 4096];
    let count = socket.recv(&mut buffer)?;
    Ok(String::from_utf8_lossy(&buffer[..count]).into_owned())
}

fn send_request(host: &str) -> std::io::Result<String> {
    let timeout = Duration::from_secs(5);
    let address = (host, 5000)
        .to_socket_addrs()?
        .next()
        .ok_or(std::io::ErrorKind::NotFound)?;
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n")?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (_, body) = response
        .split_once("\r\n\r\n")
        .ok_or(std::io::ErrorKind::UnexpectedEof)?;
    Ok(body.trim().to_owned())
}

fn median_latency(host: &str) -> std::io::Result<Duration> {
    let mut stream = TcpStream::connect((host, 5000))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;

    let started_at = Instant::now();
    let mut latencies = Vec::new();
    while started_at.elapsed() < Duration::from_secs(1) {
        let sent_at = Instant::now();
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n")?;
        // The response fits in one segment.
        if stream.read(&mut [0; 4096])? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        latencies.push(sent_at.elapsed());
    }

    latencies.sort();
    Ok(latencies[latencies.len() / 2])
}

/// Prints the Unix time when `name` has two addresses, and again when it has one.
fn watch(name: &str) {
    for expected in [2, 1] {
        while !(name, 0)
            .to_socket_addrs()
            .is_ok_and(|addresses| addresses.len() == expected)
        {
            std::thread::sleep(Duration::from_millis(5));
        }
        println!(
            "{}",
            SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
        );
    }
}

/// Sends requests to `host` until the process is killed, and prints each result.
fn send_load(host: &str) {
    loop {
        match send_request(host) {
            Ok(body) => println!("{body}"),
            Err(error) => println!("FAILED: {error}"),
        }
        std::thread::sleep(Duration::from_millis(30));
    }
}

fn main() {
    let first = std::env::args().nth(1).unwrap_or_default();
    let second = std::env::args().nth(2).unwrap_or_default();

    match (first.as_str(), second.as_str()) {
        ("--check", _) => {
            let is_open = TcpStream::connect("127.0.0.1:5000").is_ok();
            std::process::exit(if is_open { 0 } else { 1 });
        }
        ("--sick", _) => std::process::exit(1),
        (_, "crash") => {
            eprintln!("greeter crashes on purpose");
            std::process::exit(1);
        }
        ("--udp", host) => {
            let text = std::env::args().nth(3).unwrap_or_default();
            let source = std::env::args().nth(4).unwrap_or("0.0.0.0".to_owned());
            println!("{}", send_datagram(host, &text, &source).unwrap().trim());
        }
        ("--latency", host) => println!("{}", median_latency(host).unwrap().as_micros()),
        ("--watch", name) => watch(name),
        ("--load", host) => send_load(host),
        (version, mode) => serve(version, mode),
    }
}

/// How the server responds to HTTP requests.
#[derive(Clone)]
struct HttpSettings {
    greeting: String,
    fail_percent: usize,
    delay: Duration,
}

/// Runs the server until a signal ends the process.
fn serve(version: &str, mode: &str) {
    install_signal_handlers(mode);

    // Bind UDP first, because the readiness probe checks only the TCP port.
    let socket = UdpSocket::bind("0.0.0.0:5000").unwrap();
    let port = number_from_env("TCP_PORT", 5000);
    let listener = TcpListener::bind(format!("0.0.0.0:{port}")).unwrap();

    let slow_stop = mode == "slow";
    std::thread::spawn(move || {
        wait_for_shutdown();
        if slow_stop {
            std::thread::sleep(Duration::from_secs(5));
        }
        std::process::exit(0);
    });

    let greeting = greeting(version);
    let udp_greeting = greeting.clone();
    std::thread::spawn(move || serve_datagrams(&socket, &udp_greeting));

    let settings = HttpSettings {
        greeting,
        fail_percent: number_from_env("FAIL_PERCENT", 0),
        delay: Duration::from_millis(number_from_env("DELAY_MS", 0) as u64),
    };
    let accept_limit = number_from_env("ACCEPT_LIMIT", usize::MAX);
    for stream in listener.incoming().flatten().take(accept_limit) {
        let settings = settings.clone();
        OPEN_CONNECTIONS.fetch_add(1, Ordering::SeqCst);
        std::thread::spawn(move || {
            serve_connection(stream, &settings);
            OPEN_CONNECTIONS.fetch_sub(1, Ordering::SeqCst);
        });
    }

    // The accept limit is reached. Close the port, but keep running.
    drop(listener);
    loop {
        std::thread::park();
    }
}

fn install_signal_handlers(mode: &str) {
    let stop_handler: extern "C" fn(i32) = if mode == "exit" {
        exit_immediately
    } else {
        stop_gracefully
    };
    let stop_handler = stop_handler as usize;
    let ignore_sigterm = std::env::var("DEAF").is_ok_and(|value| value == "1");

    unsafe {
        signal(
            SIGTERM,
            if ignore_sigterm {
                SIG_IGN
            } else {
                stop_handler
            },
        );
        signal(SIGUSR1, stop_handler);
    }
}

/// Blocks until a graceful shutdown has started and no request is in flight. Idle connections delay
/// the shutdown by at most one second.
fn wait_for_shutdown() {
    const TICK: Duration = Duration::from_millis(10);
    const TICKS_PER_SECOND: usize = 100;

    let mut shutdown_ticks = 0;
    loop {
        std::thread::sleep(TICK);
        if !STOPPING.load(Ordering::SeqCst) {
            continue;
        }
        shutdown_ticks += 1;

        let has_connections = OPEN_CONNECTIONS.load(Ordering::SeqCst) > 0;
        if has_connections && shutdown_ticks <= TICKS_PER_SECOND {
            continue;
        }

        if ACTIVE_REQUESTS.load(Ordering::SeqCst) == 0 {
            return;
        }
    }
}

fn greeting(version: &str) -> String {
    let host = std::fs::read_to_string("/etc/hostname").unwrap_or_default();

    // Include the service name, so that clients can distinguish services that share this image.
    let suffix = std::env::var("SERVICE")
        .map(|service| format!(" of {service}"))
        .unwrap_or_default();
    format!("Hello from greeter {version} {}{suffix}\n", host.trim())
}

fn number_from_env(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

fn serve_datagrams(socket: &UdpSocket, greeting: &str) {
    let mut buffer = [0; 4096];
    while let Ok((count, from)) = socket.recv_from(&mut buffer) {
        let text = String::from_utf8_lossy(&buffer[..count]);
        if text.starts_with("log ") {
            println!("{text}");
        }

        let response = if text == "source" {
            from.ip().to_string()
        } else {
            greeting.to_owned()
        };
        let _ = socket.send_to(response.as_bytes(), from);
    }
}

/// Serves the HTTP requests of one connection, and closes it. Each read counts as one request.
fn serve_connection(mut stream: TcpStream, settings: &HttpSettings) {
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = stream.read(&mut buffer) {
        ACTIVE_REQUESTS.fetch_add(1, Ordering::SeqCst);
        let request = &buffer[..count];

        if request.starts_with(b"GET /slow ") {
            std::thread::sleep(Duration::from_millis(1_500));
        }
        std::thread::sleep(settings.delay);

        let number = TOTAL_REQUESTS.fetch_add(1, Ordering::SeqCst);
        let status = if should_fail(number, settings.fail_percent) {
            "500 Internal Server Error"
        } else {
            "200 OK"
        };
        let path = request.split(|byte| *byte == b' ').nth(1);
        let body = match path {
            Some(b"/source") => stream
                .peer_addr()
                .map(|from| from.ip().to_string())
                .unwrap_or_default(),
            Some(b"/large") => "x".repeat(1_000_000),
            _ => settings.greeting.clone(),
        };

        // Close the connection if the client requested it or the server is shutting down.
        let close_requested =
            String::from_utf8_lossy(request).contains("\r\nConnection: close\r\n");
        let is_last = close_requested || STOPPING.load(Ordering::SeqCst);
        let close = if is_last { "Connection: close\r\n" } else { "" };

        let response = format!(
            "HTTP/1.1 {status}\r\nContent-Length: {}\r\n{close}\r\n{body}",
            body.len()
        );
        let _ = stream.write_all(response.as_bytes());
        ACTIVE_REQUESTS.fetch_sub(1, Ordering::SeqCst);

        if is_last {
            break;
        }
    }
}

/// Spaces the failures evenly. Each request adds `fail_percent` to a sum, and a request fails if it
/// makes the sum reach the next multiple of 100. Requests are numbered from 0.
fn should_fail(number: usize, fail_percent: usize) -> bool {
    let remainder = number * fail_percent % 100;
    remainder + fail_percent >= 100
}
