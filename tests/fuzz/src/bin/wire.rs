//! Fuzz target for the message decoder. Decoding must terminate within its memory limit, and a
//! decoded message must survive a round trip.
#![no_main]

use libfuzzer_sys::fuzz_target;
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::wire::codec;
use peer_model::wire::message::Message;

fuzz_target!(|data: &[u8]| {
    if let Ok(message) = codec::decode::<Message>(data, MAX_MESSAGE_BYTES) {
        let decoded = codec::decode::<Message>(&codec::encode(&message), usize::MAX)
            .expect("an encoded message must decode");
        assert_eq!(decoded, message);
    }
});
