//! Parsing of DNS queries and encoding of responses (RFC 1035, and RFC 6891 for EDNS).

use hickory_proto::op::{
    Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode,
};
use hickory_proto::rr::rdata::{A, PTR};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder};
use peer_network::dns::{QueryType, TTL};
use std::io;
use std::net::Ipv4Addr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The size of the largest UDP response to a client without EDNS.
const MIN_UDP_BYTES: u16 = 512;
/// The size of the largest UDP response to any client.
const MAX_UDP_BYTES: u16 = 4_096;
/// The size of the largest UDP query that the server advertises.
const ADVERTISED_UDP_BYTES: u16 = 1_232;
/// The size of an A record with a compressed name.
const ADDRESS_RECORD_BYTES: usize = 16;

/// The protocol over which a query arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Udp,
    Tcp,
}

/// A valid query with one question.
pub(super) struct Request {
    pub(super) protocol: Protocol,
    /// The size of the largest response that the client accepts.
    pub(super) max_response_bytes: u16,
    bytes: Vec<u8>,
    metadata: Metadata,
    question: Query,
    edns: Option<Edns>,
}

impl Request {
    /// Parses a query. The error holds the response, or `None` if the message is not a query.
    pub(super) fn parse(bytes: &[u8], protocol: Protocol) -> Result<Self, Option<Vec<u8>>> {
        let Ok(Header { metadata, counts }) = Header::read(&mut BinDecoder::new(bytes)) else {
            return Err(None);
        };
        if metadata.message_type != MessageType::Query {
            return Err(None);
        }

        let reject = |code| Err(Some(encode(&response_to(&metadata, code), MIN_UDP_BYTES)));
        if metadata.op_code != OpCode::Query {
            return reject(ResponseCode::NotImp);
        }
        if counts.queries != 1 {
            return reject(ResponseCode::FormErr);
        }
        let Ok(mut message) = Message::from_vec(bytes) else {
            return reject(ResponseCode::FormErr);
        };
        let Some(question) = message.queries.pop() else {
            return reject(ResponseCode::FormErr);
        };

        let max_response_bytes = match protocol {
            Protocol::Udp => message.max_payload().clamp(MIN_UDP_BYTES, MAX_UDP_BYTES),
            Protocol::Tcp => u16::MAX,
        };
        let edns_version = message.version();
        let request = Self {
            protocol,
            max_response_bytes,
            bytes: bytes.to_vec(),
            metadata,
            question,
            edns: message.edns,
        };

        if edns_version > 0 {
            return Err(Some(request.empty_response(ResponseCode::BADVERS)));
        }
        Ok(request)
    }

    pub(super) fn name(&self) -> String {
        self.question.name.to_ascii()
    }

    pub(super) fn query_type(&self) -> QueryType {
        match (self.question.query_class, self.question.query_type) {
            (DNSClass::IN, RecordType::A) => QueryType::A,
            (DNSClass::IN, RecordType::PTR) => QueryType::Ptr,
            _ => QueryType::Other,
        }
    }

    /// Returns a number of addresses that does not fit in a response. A response that is cut to
    /// this number is therefore still marked as truncated.
    pub(super) fn max_addresses(&self) -> usize {
        usize::from(self.max_response_bytes) / ADDRESS_RECORD_BYTES + 1
    }

    /// Encodes a response with A records. A truncated response keeps the records that fit, because
    /// some clients, such as musl before 1.2.4, do not retry over TCP.
    pub(super) fn address_response(&self, addresses: &[Ipv4Addr]) -> Vec<u8> {
        self.record_response(addresses.iter().map(|address| RData::A(A(*address))))
    }

    /// Encodes a response with a PTR record, or NXDOMAIN if `name` is too long for DNS.
    pub(super) fn name_response(&self, name: &str) -> Vec<u8> {
        match Name::from_labels(name.split('.').map(str::as_bytes)) {
            Ok(name) => self.record_response([RData::PTR(PTR(name))]),
            Err(_) => self.empty_response(ResponseCode::NXDomain),
        }
    }

    /// Encodes a response without records. It has no SOA record, so clients do not cache it.
    pub(super) fn empty_response(&self, code: ResponseCode) -> Vec<u8> {
        encode(&self.response(code), self.max_response_bytes)
    }

    fn record_response(&self, records: impl IntoIterator<Item = RData>) -> Vec<u8> {
        let mut response = self.response(ResponseCode::NoError);
        for data in records {
            let record = Record::from_rdata(self.question.name.clone(), TTL.as_secs() as u32, data);
            response.answers.push(record);
        }
        encode(&response, self.max_response_bytes)
    }

    fn response(&self, code: ResponseCode) -> Message {
        let mut response = response_to(&self.metadata, code);
        response.queries.push(self.question.clone());

        if let Some(requested) = &self.edns {
            let mut edns = Edns::new();
            edns.set_max_payload(ADVERTISED_UDP_BYTES)
                .set_dnssec_ok(requested.flags().dnssec_ok);
            response.edns = Some(edns);
        }

        response
    }

    /// Returns the query as the client sent it, but with another id.
    pub(super) fn with_id(&self, id: u16) -> Vec<u8> {
        replace_id(&self.bytes, id)
    }

    /// Returns the code of the response `bytes` and its form for the client, or `None` if it is not
    /// a response to [`Self::with_id`]. The records are not parsed, so records of any type pass
    /// unchanged.
    pub(super) fn relay(&self, id: u16, bytes: &[u8]) -> Option<(ResponseCode, Vec<u8>)> {
        let mut decoder = BinDecoder::new(bytes);
        let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
        if metadata.id != id || metadata.message_type != MessageType::Response {
            return None;
        }

        let code = metadata.response_code;
        let has_same_question = match counts.queries {
            // A server that rejects a query may omit the question.
            0 => {
                !matches!(code, ResponseCode::NoError | ResponseCode::NXDomain)
                    && counts.answers == 0
            }
            1 => Query::read(&mut decoder).is_ok_and(|question| question == self.question),
            _ => false,
        };
        if !has_same_question {
            return None;
        }

        // A truncated response makes the client retry over TCP.
        let response = if bytes.len() > usize::from(self.max_response_bytes) {
            encode(&self.response(code).truncate(), self.max_response_bytes)
        } else {
            replace_id(bytes, self.metadata.id)
        };
        Some((code, response))
    }
}

/// Returns a copy of `message` with another id, which is its first two bytes.
fn replace_id(message: &[u8], id: u16) -> Vec<u8> {
    [&id.to_be_bytes()[..], message.get(2..).unwrap_or_default()].concat()
}

fn response_to(query: &Metadata, code: ResponseCode) -> Message {
    let mut response = Message::response(query.id, query.op_code);
    response.metadata = Metadata::response_from_request(query);
    response.metadata.response_code = code;
    // glibc and Go treat an empty response without this flag as a failure of the server.
    response.metadata.recursion_available = true;
    response
}

/// Encodes the records that fit in `max_bytes`, and sets the truncation flag if some do not.
fn encode(message: &Message, max_bytes: u16) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(MIN_UDP_BYTES.into());
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(max_bytes);

    if message.emit(&mut encoder).is_err() {
        // A header alone can always be encoded.
        return response_to(&message.metadata, ResponseCode::ServFail)
            .to_vec()
            .unwrap_or_default();
    }

    encoder.trim();
    bytes
}

/// Reads one message of at most `max_bytes` from a TCP connection.
pub(super) async fn read_frame(stream: &mut TcpStream, max_bytes: usize) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > max_bytes {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the DNS message is too long",
        ));
    }

    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Writes one message to a TCP connection.
pub(super) async fn write_frame(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes()[..], message].concat())
        .await
}
