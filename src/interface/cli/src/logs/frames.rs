//! Docker's multiplexed stream, which carries standard output and standard error.

const FRAME_HEADER_BYTES: usize = 8;

/// The stream number of standard error.
const STDERR_STREAM: u8 = 2;

/// One frame of Docker's multiplexed stream.
pub struct Frame {
    pub is_stderr: bool,
    pub payload: Vec<u8>,
}

/// Decoder for Docker's multiplexed stream. A frame consists of the stream number, three zero
/// bytes, a 32-bit big-endian length and the payload.
#[derive(Default)]
pub struct FrameDecoder {
    buffer: Vec<u8>,
    /// The length of the frames at the start of `buffer` that were already returned.
    consumed: usize,
}

impl FrameDecoder {
    /// Appends a part of the stream.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..std::mem::take(&mut self.consumed));
        self.buffer.extend_from_slice(bytes);
    }

    /// Removes and returns the next frame, if it is complete.
    pub fn next_frame(&mut self) -> Option<Frame> {
        let rest = &self.buffer[self.consumed..];
        let [stream, _, _, _, length @ ..] = *rest.first_chunk::<FRAME_HEADER_BYTES>()?;
        let length = usize::try_from(u32::from_be_bytes(length)).ok()?;
        let end = length.checked_add(FRAME_HEADER_BYTES)?;
        let payload = rest.get(FRAME_HEADER_BYTES..end)?.to_vec();

        self.consumed += end;
        Some(Frame {
            is_stderr: stream == STDERR_STREAM,
            payload,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_decoded_from_partial_reads() {
        let mut frames = FrameDecoder::default();
        let bytes = b"\x01\0\0\0\0\0\0\x03hi\n\x02\0\0\0\0\0\0\x04no!\n";
        let mut decoded = Vec::new();
        for byte in bytes {
            frames.push(&[*byte]);
            decoded.extend(
                frames
                    .next_frame()
                    .map(|frame| (frame.is_stderr, frame.payload)),
            );
        }
        assert_eq!(
            decoded,
            [(false, b"hi\n".to_vec()), (true, b"no!\n".to_vec())]
        );
    }
}
