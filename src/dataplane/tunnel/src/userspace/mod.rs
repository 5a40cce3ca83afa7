//! WireGuard in userspace, for kernels without it.
//!
//! One thread encrypts packets from a TUN device, one decrypts datagrams from a UDP socket, and one
//! runs the protocol's timers. They share the [`Protocol`] state behind a lock, and release it
//! before they send. Packets move in batches of up to 64 KiB, with segmentation offload on both
//! sides. The TUN device is persistent, so its routes survive a restart of the process.
//!
//! Peers must not use the socket's private port: the port sharing rules map it to the agent's port.

mod handshake_limiter;
mod protocol;
mod socket;

use crate::link::{Links, MAX_SEGMENTS};
use crate::{DEVICE, DesiredState, TunnelConfig, canonical, context};
use parking_lot::{Condvar, Mutex, MutexGuard};
use peer_model::networks::NETWORK_MTU;
use protocol::{Datagrams, Protocol};
use quinn_udp::RecvMeta;
use rtnetlink::packet_route::link::InfoKind;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::io::Errno;
use socket::Socket;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use tun_rs::{DeviceBuilder, ExpandBuffer, GROTable, SyncDevice, VIRTIO_NET_HDR_LEN};

/// The maximum size of an IP packet, and so of a batch of coalesced segments.
const MAX_PACKET_BYTES: usize = u16::MAX as usize;
/// The maximum number of datagrams, or batches of them, that one system call receives.
const RECEIVE_BATCH: usize = 32;
/// The number of decrypted packets after which they are written to the TUN device.
const WRITE_BATCH: usize = 32;
/// How often timers run while there is a session. Without one, no thread wakes up.
const TIMER_INTERVAL: Duration = Duration::from_millis(500);

/// The userspace tunnel. Dropping it stops its threads.
pub struct UserspaceWireGuard {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    /// True if the TUN device existed, so peers may still have sessions with an earlier process.
    is_restart: bool,
}

/// The state that the threads share.
struct Shared {
    tun: SyncDevice,
    socket: Socket,
    protocol: Mutex<Protocol>,
    /// Wakes the timer thread.
    timers_needed: Condvar,
    is_stopping: AtomicBool,
    /// Becomes readable when the threads must stop.
    stop_event: OwnedFd,
}

impl UserspaceWireGuard {
    /// Adopts or creates the TUN device, and opens a socket in the calling thread's namespace.
    /// Packets wait in the kernel until [`Self::start`].
    pub async fn open(config: &TunnelConfig, links: &Links) -> io::Result<Self> {
        let is_restart = links
            .find()
            .await?
            .is_some_and(|link| link.kind == Some(InfoKind::Tun));

        let tun = config.router.run(open_tun).map_err(|error| {
            context(
                "open /dev/net/tun, which a kernel without WireGuard needs",
                error,
            )
        })?;
        let socket = Socket::bind(config.listen.ip())
            .map_err(|error| context("open the tunnel's socket", error))?;

        let shared = Shared {
            tun,
            socket,
            protocol: Mutex::new(Protocol::new(&config.private_key, config.keepalive_s())),
            timers_needed: Condvar::new(),
            is_stopping: AtomicBool::new(false),
            stop_event: eventfd(0, EventfdFlags::CLOEXEC)?,
        };
        Ok(Self {
            shared: Arc::new(shared),
            threads: Vec::new(),
            is_restart,
        })
    }

    /// Returns the port of the socket.
    pub fn port(&self) -> u16 {
        self.shared.socket.port()
    }

    /// Replaces the peers and their allowed IPs. No packet of a removed peer is decrypted later.
    pub fn update(&self, desired: &DesiredState) {
        // If two nodes share a key, as after a reinstallation, the live one comes last and wins.
        let peers = desired
            .peers_down_first()
            .map(|(_, peer)| (peer.public_key, *peer))
            .collect();
        let allowed_ips = desired.allowed_ips();
        self.shared
            .with_protocol(|protocol, _| protocol.configure(&peers, allowed_ips));
    }

    /// Starts a handshake with each connected peer. While the port sharing rules were missing,
    /// those peers may have learned the private port, which is now blocked again.
    pub fn announce(&self) {
        self.shared.with_protocol(Protocol::renew_sessions);
    }

    /// Starts the threads, unless they are running.
    pub fn start(&mut self) -> io::Result<()> {
        type Loop = fn(&Shared) -> io::Result<()>;
        const LOOPS: [(&str, Loop); 3] = [
            ("wg-encrypt", Shared::encrypt_loop),
            ("wg-decrypt", Shared::decrypt_loop),
            ("wg-timers", Shared::timer_loop),
        ];

        // An earlier call may have started only some of the threads.
        for (name, run) in LOOPS.into_iter().skip(self.threads.len()) {
            let shared = Arc::clone(&self.shared);
            let run_and_log = move || {
                if let Err(error) = run(&shared) {
                    tracing::warn!(
                        %error,
                        "the tunnel's thread {name} failed; the tunnel will be reopened"
                    );
                }
            };

            let thread = std::thread::Builder::new()
                .name(name.into())
                .spawn(run_and_log)
                .map_err(|error| context("start the tunnel's threads", error))?;
            self.threads.push(thread);
        }

        if self.is_restart {
            self.is_restart = false;
            self.shared.with_protocol(Protocol::connect_to_live_peers);
        }
        Ok(())
    }

    /// Returns true if a thread has ended.
    pub fn has_failed(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }
}

/// Opens the persistent TUN device in the calling thread's namespace, and creates it if necessary.
fn open_tun() -> io::Result<SyncDevice> {
    let tun = DeviceBuilder::new()
        .name(DEVICE)
        .offload(true)
        .inherit_enable_state()
        .build_sync()?;
    tun.persist()?;
    tun.set_nonblocking(true)?;
    Ok(tun)
}

impl Drop for UserspaceWireGuard {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);

        // Taking the lock ensures that the timer thread is waiting or will see the flag.
        drop(self.shared.lock());
        self.shared.timers_needed.notify_one();

        // A write to an event descriptor fails only if its counter overflows.
        let _ = rustix::io::write(&self.shared.stop_event, &1u64.to_ne_bytes());

        for thread in self.threads.drain(..) {
            // A panic has already been printed.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Protocol> {
        self.protocol.lock()
    }

    fn is_running(&self) -> bool {
        !self.is_stopping.load(Ordering::Relaxed)
    }

    /// Calls `work` with the lock held, and then sends the datagrams that it produced.
    fn with_protocol(&self, work: impl FnOnce(&mut Protocol, &mut Datagrams)) {
        let mut datagrams = Datagrams::new();
        let mut protocol = self.lock();

        let needed_timers = protocol.needs_timers();
        work(&mut protocol, &mut datagrams);
        if !needed_timers && protocol.needs_timers() {
            self.timers_needed.notify_one();
        }

        drop(protocol);
        self.socket.send(&datagrams);
    }

    /// Blocks until `source` is readable or the threads must stop.
    fn wait_for(&self, source: &impl AsFd) -> io::Result<()> {
        let mut descriptors = [
            PollFd::new(source, PollFlags::IN),
            PollFd::new(&self.stop_event, PollFlags::IN),
        ];
        match poll(&mut descriptors, None) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads packets from the TUN device, and sends them to the peers.
    fn encrypt_loop(&self) -> io::Result<()> {
        let mut unsegmented = vec![0; VIRTIO_NET_HDR_LEN + MAX_PACKET_BYTES];
        let mut segments = vec![[0; NETWORK_MTU as usize]; MAX_SEGMENTS];
        let mut sizes = [0; MAX_SEGMENTS];

        while self.is_running() {
            let received = self
                .tun
                .recv_multiple(&mut unsegmented, &mut segments, &mut sizes, 0);
            match received {
                Ok(count) => self.with_protocol(|protocol, datagrams| {
                    for (segment, size) in segments.iter().zip(sizes).take(count) {
                        protocol.encrypt(&segment[..size], datagrams);
                    }
                }),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.wait_for(&self.tun)?
                }
                // The device was deleted.
                Err(error) if Errno::from_io_error(&error) == Some(Errno::BADFD) => {
                    return Err(error);
                }
                Err(error) => tracing::debug!(%error, "dropped a packet from the TUN device"),
            }
        }

        Ok(())
    }

    /// Receives datagrams from the peers, and writes their packets to the TUN device.
    fn decrypt_loop(&self) -> io::Result<()> {
        // The pages of this allocation use no memory until a datagram is written to them.
        let mut storage = vec![0; RECEIVE_BATCH * MAX_PACKET_BYTES];
        let mut buffers: Vec<_> = storage
            .chunks_mut(MAX_PACKET_BYTES)
            .map(IoSliceMut::new)
            .collect();
        let mut metadata = [RecvMeta::default(); RECEIVE_BATCH];
        let mut packets = Vec::new();
        let mut coalescer = GROTable::new();

        while self.is_running() {
            let count = match self.socket.receive(&mut buffers, &mut metadata) {
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.wait_for(&self.socket)?;
                    continue;
                }
                Err(error) => return Err(error),
            };

            for index in 0..count {
                self.decrypt_batch(&buffers[index], &metadata[index], &mut packets);

                let is_last = index + 1 == count;
                if is_last || packets.len() >= WRITE_BATCH {
                    self.write_to_tun(&mut coalescer, &mut packets);
                }
            }
        }

        Ok(())
    }

    /// Decrypts the datagrams in one received buffer, and appends their packets to `packets`.
    fn decrypt_batch(&self, buffer: &[u8], meta: &RecvMeta, packets: &mut Vec<TunPacket>) {
        let from = canonical(meta.addr);
        self.with_protocol(|protocol, replies| {
            for datagram in buffer[..meta.len].chunks(meta.stride.max(1)) {
                if let Some(packet) = protocol.decrypt(from, datagram, replies) {
                    packets.push(TunPacket::new(&packet));
                }
            }
        });
    }

    /// Writes `packets` to the TUN device, and clears the list.
    fn write_to_tun(&self, coalescer: &mut GROTable, packets: &mut Vec<TunPacket>) {
        if let Err(error) = self
            .tun
            .send_multiple(coalescer, packets, VIRTIO_NET_HDR_LEN)
        {
            tracing::debug!(%error, "dropped a packet for the TUN device");
        }
        packets.clear();
    }

    fn timer_loop(&self) -> io::Result<()> {
        while self.is_running() {
            self.with_protocol(Protocol::run_timers);

            // Sleep until timers are needed, and then for one interval. Stopping ends both waits.
            let is_idle = |protocol: &mut Protocol| self.is_running() && !protocol.needs_timers();
            let mut protocol = self.lock();
            self.timers_needed.wait_while(&mut protocol, is_idle);
            self.timers_needed
                .wait_while_for(&mut protocol, |_| self.is_running(), TIMER_INTERVAL);
        }

        Ok(())
    }
}

/// A packet for the TUN device, preceded by room for its offload header. It allocates the space for
/// coalescing only when another packet is appended.
struct TunPacket(Vec<u8>);

impl TunPacket {
    fn new(packet: &[u8]) -> Self {
        Self([&[0; VIRTIO_NET_HDR_LEN], packet].concat())
    }
}

impl AsRef<[u8]> for TunPacket {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl AsMut<[u8]> for TunPacket {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl ExpandBuffer for TunPacket {
    fn buf_capacity(&self) -> usize {
        MAX_PACKET_BYTES
    }

    fn buf_resize(&mut self, new_len: usize, value: u8) {
        self.0.resize(new_len, value);
    }

    fn buf_extend_from_slice(&mut self, bytes: &[u8]) {
        self.0
            .reserve_exact(MAX_PACKET_BYTES.saturating_sub(self.0.len()));
        self.0.extend_from_slice(bytes);
    }
}
