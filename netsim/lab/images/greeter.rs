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
//! For canary tests, `FAIL_PERCENT=N` answers that share of the HTTP requests with status 500, evenly
//! spaced, and `DELAY_MS=N` delays each HTTP response. With `ACCEPT_LIMIT=N`, the server closes its
//! TCP port after that many connections, and keeps running.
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
    socket.connect(if host.contains(':') { host.to_owned() } else { format!("{host}:5000") })?;
    socket.send(text.as_bytes())?;
    let mut buffer = [0; 4096];
    let count = socket.recv(&mut buffer)?;
    Ok(String::from_utf8_lossy(&buffer[..count]).into_owned())
}

fn send_request(host: &str) -> std::io::Result<String> {
    let timeout = Duration::from_secs(5);
    let address = (host, 5000).to_socket_addrs()?.next().ok_or(std::io::ErrorKind::NotFound)?;
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (_, body) = response.split_once("\r\n\r\n").ok_or(std::io::ErrorKind::UnexpectedEof)?;
    Ok(body.trim().to_owned())
}

fn median_latency(host: &str) -> std::io::Result<Duration> {
    let mut stream = TcpStream::connect((host, 5000))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let (started_at, mut latencies) = (Instant::now(), Vec::new());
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

fn watch(name: &str) {
    for expected in [2, 1] {
        while !(name, 0).to_socket_addrs().is_ok_and(|addresses| addresses.len() == expected) {
            std::thread::sleep(Duration::from_millis(5));
        }
        println!("{}", SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64());
    }
}

fn main() {
    let version = std::env::args().nth(1).unwrap_or_default();
    let mode = std::env::args().nth(2).unwrap_or_default();
    match (version.as_str(), mode.as_str()) {
        ("--check", _) => std::process::exit(i32::from(TcpStream::connect("127.0.0.1:5000").is_err())),
        ("--sick", _) | (_, "crash") => std::process::exit(1),
        ("--udp", host) => {
            let text = std::env::args().nth(3).unwrap_or_default();
            let source = std::env::args().nth(4).unwrap_or("0.0.0.0".to_owned());
            return println!("{}", send_datagram(host, &text, &source).unwrap().trim());
        }
        ("--latency", host) => return println!("{}", median_latency(host).unwrap().as_micros()),
        ("--watch", name) => return watch(name),
        ("--load", host) => loop {
            println!("{}", send_request(host).unwrap_or_else(|error| format!("FAILED: {error}")));
            std::thread::sleep(Duration::from_millis(30));
        },
        _ => {}
    }
    let stop_handler = if mode == "exit" { exit_immediately as extern "C" fn(i32) } else { stop_gracefully } as usize;
    let ignore_sigterm = std::env::var("DEAF").is_ok_and(|value| value == "1");
    unsafe {
        signal(SIGTERM, if ignore_sigterm { SIG_IGN } else { stop_handler });
        signal(SIGUSR1, stop_handler);
    }
    // Bind UDP first, because the readiness probe checks only the TCP port.
    let socket = UdpSocket::bind("0.0.0.0:5000").unwrap();
    let listener = TcpListener::bind("0.0.0.0:5000").unwrap();
    let slow_stop = mode == "slow";
    std::thread::spawn(move || {
        let mut shutdown_ticks = 0;
        loop {
            std::thread::sleep(Duration::from_millis(10));
            shutdown_ticks += usize::from(STOPPING.load(Ordering::SeqCst));
            let done = OPEN_CONNECTIONS.load(Ordering::SeqCst) == 0 || shutdown_ticks > 100;
            if shutdown_ticks > 0 && done && ACTIVE_REQUESTS.load(Ordering::SeqCst) == 0 {
                if slow_stop {
                    std::thread::sleep(Duration::from_secs(5));
                }
                std::process::exit(0);
            }
        }
    });
    let host = std::fs::read_to_string("/etc/hostname").unwrap_or_default();
    // Include the service name, so that clients can distinguish services that share this image.
    let suffix = std::env::var("SERVICE").map(|service| format!(" of {service}")).unwrap_or_default();
    let body = format!("Hello from greeter {version} {}{suffix}\n", host.trim());
    let response = body.clone();
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok((count, from)) = socket.recv_from(&mut buffer) {
            let text = String::from_utf8_lossy(&buffer[..count]);
            if text.starts_with("log ") {
                println!("{text}");
            }
            let response = if text == "source" { from.ip().to_string() } else { response.clone() };
            let _ = socket.send_to(response.as_bytes(), from);
        }
    });
    let setting = |name| std::env::var(name).map_or(0, |value| value.parse::<usize>().unwrap());
    let (fail_percent, delay) = (setting("FAIL_PERCENT"), Duration::from_millis(setting("DELAY_MS") as u64));
    let accept_limit = std::env::var("ACCEPT_LIMIT").map_or(usize::MAX, |value| value.parse().unwrap());
    for stream in listener.incoming().flatten().take(accept_limit) {
        let (mut stream, body) = (stream, body.clone());
        OPEN_CONNECTIONS.fetch_add(1, Ordering::SeqCst);
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = stream.read(&mut buffer) {
                ACTIVE_REQUESTS.fetch_add(1, Ordering::SeqCst);
                if buffer[..count].starts_with(b"GET /slow ") {
                    std::thread::sleep(Duration::from_millis(1_500));
                }
                std::thread::sleep(delay);
                let fails = TOTAL_REQUESTS.fetch_add(1, Ordering::SeqCst) * fail_percent % 100 + fail_percent >= 100;
                let status = if fails { "500 Internal Server Error" } else { "200 OK" };
                let body = match buffer[..count].split(|byte| *byte == b' ').nth(1) {
                    Some(b"/source") => stream.peer_addr().map(|from| from.ip().to_string()).unwrap_or_default(),
                    Some(b"/large") => "x".repeat(1_000_000),
                    _ => body.clone(),
                };
                // Close the connection if the client requested it or the server is shutting down.
                let close_requested = String::from_utf8_lossy(&buffer[..count]).contains("\r\nConnection: close\r\n");
                let last = close_requested || STOPPING.load(Ordering::SeqCst);
                let close = if last { "Connection: close\r\n" } else { "" };
                let response = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n{close}\r\n{body}", body.len());
                let _ = stream.write_all(response.as_bytes());
                ACTIVE_REQUESTS.fetch_sub(1, Ordering::SeqCst);
                if last {
                    break;
                }
            }
            drop(stream);
            OPEN_CONNECTIONS.fetch_sub(1, Ordering::SeqCst);
        });
    }
    drop(listener);
    loop {
        std::thread::park();
    }
}
