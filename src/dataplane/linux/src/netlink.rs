//! Minimal netlink client for netfilter: requests, dumps and attributes.
//!
//! Parsing stops at the first invalid length. Responses come only from the kernel.

use std::io::{self, Read};
use std::time::Duration;

const AF_NETLINK: i32 = 16;
const NETLINK_NETFILTER: i32 = 12;
const HEADER_BYTES: usize = 16;
/// Size of the netfilter header that follows the netlink header: family, version and resource id.
const NF_HEADER_BYTES: usize = 4;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLM_F_DUMP: u16 = 0x300;
/// Timeout for reading a response. It is only a safeguard: the kernel responds immediately or not
/// at all.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const BUFFER_BYTES: usize = 64 * 1024;

pub(crate) const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFT_MSG_GETGEN: u16 = 16;
const NFTA_GEN_ID: u16 = 1;

/// A blocking `NETLINK_NETFILTER` socket.
pub struct Netlink {
    socket: socket2::Socket,
    /// The sequence number of the last request. The kernel repeats it in each response.
    seq: u32,
    buffer: Vec<u8>,
    /// The number of reads that returned data for the last request.
    batches: u32,
}

impl Netlink {
    /// Opens a socket in the calling thread's network namespace.
    pub fn open() -> io::Result<Self> {
        use socket2::{Domain, Protocol, Socket, Type};

        let socket = Socket::new(
            Domain::from(AF_NETLINK),
            Type::RAW,
            Some(Protocol::from(NETLINK_NETFILTER)),
        )?;
        socket.set_read_timeout(Some(READ_TIMEOUT))?;

        Ok(Self {
            socket,
            seq: 0,
            buffer: vec![0; BUFFER_BYTES],
            batches: 0,
        })
    }

    /// Sends a dump request, and calls `on_message` with the attributes of each response message.
    pub fn dump(
        &mut self,
        kind: u16,
        family: u8,
        attributes: &[u8],
        on_message: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        self.request(kind, NLM_F_DUMP, family, attributes, on_message)
    }

    /// Returns true if the last dump arrived in one batch. It then contains every entry that
    /// existed throughout the dump. Between batches, the kernel unlocks its tables and can skip
    /// entries.
    pub fn last_dump_was_atomic(&self) -> bool {
        self.batches <= 1
    }

    /// Sends a request and waits for the kernel's acknowledgement.
    pub fn execute(&mut self, kind: u16, family: u8, attributes: &[u8]) -> io::Result<()> {
        self.request(kind, NLM_F_ACK, family, attributes, |_| ())
    }

    /// Returns the nftables generation, which increases with every rule change by any program in
    /// this network namespace.
    pub fn generation(&mut self) -> io::Result<u32> {
        let mut generation = None;
        let kind = NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETGEN;
        self.request(kind, NLM_F_ACK, 0, &[], |attributes| {
            generation = find_attribute(attributes, NFTA_GEN_ID).and_then(be32);
        })?;

        generation.ok_or_else(|| {
            io::Error::other("the kernel's response contains no nftables generation")
        })
    }

    fn request(
        &mut self,
        kind: u16,
        flags: u16,
        family: u8,
        attributes: &[u8],
        on_message: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        self.send(kind, flags, family, attributes)?;
        self.receive(on_message)
    }

    fn send(&mut self, kind: u16, flags: u16, family: u8, attributes: &[u8]) -> io::Result<()> {
        self.seq = self.seq.wrapping_add(1);
        let length = (HEADER_BYTES + NF_HEADER_BYTES + attributes.len()) as u32;
        let mut request = Vec::with_capacity(length as usize);

        // The netlink header. Its last field is the sender's port id, which may be zero.
        request.extend(length.to_ne_bytes());
        request.extend(kind.to_ne_bytes());
        request.extend((NLM_F_REQUEST | flags).to_ne_bytes());
        request.extend(self.seq.to_ne_bytes());
        request.extend(0u32.to_ne_bytes());

        // The netfilter header, and the body.
        request.extend([family, 0, 0, 0]);
        request.extend(attributes);

        self.socket.send(&request)?;
        Ok(())
    }

    /// Reads the responses to the last request, until the end of a dump or an acknowledgement.
    fn receive(&mut self, mut on_message: impl FnMut(&[u8])) -> io::Result<()> {
        self.batches = 0;
        loop {
            let received = (&self.socket).read(&mut self.buffer)?;
            let mut has_data = false;

            for message in Messages(&self.buffer[..received]) {
                // Skip what is left of the responses to earlier requests.
                if message.seq != self.seq {
                    continue;
                }

                match message.kind {
                    // A conntrack dump sends this in a read of its own, so no batch is missed.
                    NLMSG_DONE => return Ok(()),
                    NLMSG_ERROR => return decode_acknowledgement(message.body),
                    _ => on_message(message.body.get(NF_HEADER_BYTES..).unwrap_or_default()),
                }
                has_data = true;
            }

            if has_data {
                self.batches += 1;
            }
        }
    }
}

/// Decodes the body of an `NLMSG_ERROR` message: a negative error number, or zero for success.
fn decode_acknowledgement(body: &[u8]) -> io::Result<()> {
    let code = body
        .first_chunk()
        .map_or(0, |code| i32::from_ne_bytes(*code));
    if code == 0 {
        Ok(())
    } else {
        Err(io::Error::from_raw_os_error(-code))
    }
}

struct Message<'a> {
    kind: u16,
    seq: u32,
    body: &'a [u8],
}

/// Iterator over the netlink messages in a buffer.
struct Messages<'a>(&'a [u8]);

impl<'a> Iterator for Messages<'a> {
    type Item = Message<'a>;

    fn next(&mut self) -> Option<Message<'a>> {
        let length = u32::from_ne_bytes(*self.0.first_chunk()?) as usize;
        let message = self.0.get(..length).filter(|m| m.len() >= HEADER_BYTES)?;
        self.0 = self.0.get(aligned(length)..).unwrap_or_default();

        let kind = u16::from_ne_bytes([message[4], message[5]]);
        let seq = u32::from_ne_bytes([message[8], message[9], message[10], message[11]]);
        Some(Message {
            kind,
            seq,
            body: &message[HEADER_BYTES..],
        })
    }
}

/// Iterator over encoded netlink attributes. Yields the type and the value of each.
pub struct Attributes<'a>(pub &'a [u8]);

impl<'a> Iterator for Attributes<'a> {
    type Item = (u16, &'a [u8]);

    fn next(&mut self) -> Option<(u16, &'a [u8])> {
        // An attribute starts with two 16-bit fields: its length, including them, and its type.
        let [l0, l1, k0, k1, ..] = *self.0 else {
            return None;
        };
        let length = usize::from(u16::from_ne_bytes([l0, l1]));
        let value = self.0.get(4..length)?;
        self.0 = self.0.get(aligned(length)..).unwrap_or_default();

        // The upper two bits are the flags "nested" and "network byte order".
        Some((u16::from_ne_bytes([k0, k1]) & 0x3fff, value))
    }
}

/// Returns the value of the first attribute of type `kind`.
pub(crate) fn find_attribute(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let (_, value) = Attributes(attributes).find(|(candidate, _)| *candidate == kind)?;
    Some(value)
}

/// Appends one attribute to `buffer`, padded to four bytes.
pub fn put_attribute(buffer: &mut Vec<u8>, kind: u16, value: &[u8]) {
    buffer.extend((4 + value.len() as u16).to_ne_bytes());
    buffer.extend(kind.to_ne_bytes());
    buffer.extend(value);
    buffer.resize(aligned(buffer.len()), 0);
}

/// Decodes a big-endian `u32`. Returns `None` if `value` is too short.
pub fn be32(value: &[u8]) -> Option<u32> {
    value.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

/// Decodes a big-endian `u16`. Returns `None` if `value` is too short.
pub fn be16(value: &[u8]) -> Option<u16> {
    value.first_chunk().map(|bytes| u16::from_be_bytes(*bytes))
}

fn aligned(length: usize) -> usize {
    length.next_multiple_of(4)
}
