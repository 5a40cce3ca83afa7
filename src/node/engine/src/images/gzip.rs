//! Compression of image archives in transit.

use super::tar_stream::invalid;
use super::{ImageArchive, ImageError};
use flate2::Compression;
use flate2::write::{GzDecoder, GzEncoder};
use futures_util::{StreamExt, TryStreamExt, stream};
use hyper::body::Bytes;
use std::io::{self, Write};

/// The first byte of the gzip format. A tar archive starts with the name of a file instead.
const GZIP_MAGIC: u8 = 0x1f;
/// The size at which unpacked data is passed on. It bounds the memory for any compression ratio.
const PART_BYTES: usize = 256 * 1024;

type Encoder = GzEncoder<Vec<u8>>;

/// Compresses an archive with gzip's fastest level.
pub(super) fn compress(archive: ImageArchive<'static>) -> ImageArchive<'static> {
    let encoder = Encoder::new(Vec::new(), Compression::fast());
    stream::try_unfold((archive, Some(encoder)), |(archive, encoder)| {
        next_compressed(archive, encoder)
    })
    .boxed()
}

/// The input of a compression, and its encoder until the input has ended.
type CompressionState = (ImageArchive<'static>, Option<Encoder>);

async fn next_compressed(
    mut archive: ImageArchive<'static>,
    encoder: Option<Encoder>,
) -> Result<Option<(Bytes, CompressionState)>, ImageError> {
    let Some(mut encoder) = encoder else {
        return Ok(None);
    };

    while encoder.get_ref().is_empty() {
        let Some(part) = archive.try_next().await? else {
            let rest = encoder.finish().map_err(compression_error)?;
            return Ok(Some((rest.into(), (archive, None))));
        };

        let encoding =
            tokio::task::spawn_blocking(move || encoder.write_all(&part).map(|()| encoder));
        let encoded = encoding.await.map_err(compression_error)?;
        encoder = encoded.map_err(compression_error)?;
    }

    let part = std::mem::take(encoder.get_mut());
    Ok(Some((part.into(), (archive, Some(encoder)))))
}

fn compression_error(error: impl std::error::Error) -> ImageError {
    ImageError::Transfer(format!("cannot compress the image: {error}"))
}

/// Unpacks an archive if it is compressed with gzip. The caller must bound the total size.
pub fn decompress(input: ImageArchive<'_>) -> ImageArchive<'_> {
    let start = Decompression {
        input,
        unread: Bytes::new(),
        format: Format::Unknown,
    };

    stream::try_unfold(start, |mut state| async move {
        let part = state.next_part().await?;
        Ok(part.map(|part| (part, state)))
    })
    .boxed()
}

enum Format {
    /// No byte has arrived yet.
    Unknown,
    Plain,
    Gzip(Box<GzDecoder<Vec<u8>>>),
    Ended,
}

struct Decompression<'a> {
    input: ImageArchive<'a>,
    /// The part of the latest chunk that has not been unpacked.
    unread: Bytes,
    format: Format,
}

impl Decompression<'_> {
    async fn next_part(&mut self) -> Result<Option<Bytes>, ImageError> {
        if matches!(self.format, Format::Ended) {
            return Ok(None);
        }

        while self.unread.is_empty() {
            match self.input.try_next().await? {
                Some(chunk) => self.unread = chunk,
                None => return self.finish(),
            }
        }

        if matches!(self.format, Format::Unknown) {
            self.format = if self.unread.starts_with(&[GZIP_MAGIC]) {
                Format::Gzip(Box::new(GzDecoder::new(Vec::new())))
            } else {
                Format::Plain
            };
        }
        let Format::Gzip(decoder) = &mut self.format else {
            return Ok(Some(std::mem::take(&mut self.unread)));
        };

        // One write unpacks at most the size of the decoder's own buffer.
        while !self.unread.is_empty() && decoder.get_ref().len() < PART_BYTES {
            let length = decoder.write(&self.unread).map_err(corrupt)?;
            if length == 0 {
                return Err(invalid("it has data after its end"));
            }
            self.unread = self.unread.slice(length..);
        }
        Ok(Some(std::mem::take(decoder.get_mut()).into()))
    }

    /// Returns the data that the decoder still holds at the end of the input.
    fn finish(&mut self) -> Result<Option<Bytes>, ImageError> {
        match std::mem::replace(&mut self.format, Format::Ended) {
            Format::Gzip(decoder) => Ok(Some(decoder.finish().map_err(corrupt)?.into())),
            _ => Ok(None),
        }
    }
}

fn corrupt(error: io::Error) -> ImageError {
    invalid(format!("it is incomplete or corrupt: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one_part(data: Vec<u8>) -> ImageArchive<'static> {
        stream::iter([Ok(Bytes::from(data))]).boxed()
    }

    #[tokio::test]
    async fn highly_compressed_archive_is_unpacked_in_small_parts() {
        let data = vec![7; 8 * PART_BYTES];
        let packed: Vec<Bytes> = compress(one_part(data.clone()))
            .try_collect()
            .await
            .unwrap();
        let mut packed = packed.concat();
        assert!(packed.len() < PART_BYTES);

        let parts: Vec<Bytes> = decompress(one_part(packed.clone()))
            .try_collect()
            .await
            .unwrap();
        assert!(parts.iter().all(|part| part.len() < 2 * PART_BYTES));
        assert!(parts.concat() == data);

        packed.truncate(packed.len() / 2);
        let truncated: Result<Vec<Bytes>, _> = decompress(one_part(packed)).try_collect().await;
        assert!(truncated.is_err());
    }

    #[tokio::test]
    async fn plain_archive_is_unchanged() {
        let parts: Vec<Bytes> = decompress(one_part(b"tar".to_vec()))
            .try_collect()
            .await
            .unwrap();
        assert_eq!(parts.concat(), b"tar");
    }
}
