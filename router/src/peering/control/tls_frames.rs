//! The frames of a credential exchange on a TLS connection of the TCP fallback.
//!
//! TCP has no close code, so a status byte precedes each frame's length: zero, or the code of a refusal.

use std::io;

use meshwork_identity::admission::Refused;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::framing::FramingError;
use super::link::LinkError;

const DATA: u8 = 0;

/// The status and the length, big endian.
type Header = [u8; 5];

/// Returns the length of the frame, which is at most `limit`, or the peer's refusal.
pub(crate) fn parse_header([status, length @ ..]: Header, limit: usize) -> Result<usize, LinkError> {
    let length = u32::from_be_bytes(length) as usize;
    if status != DATA {
        Err(Refused::from_code(status.into()).map_or(LinkError::Misbehaved("unknown status"), LinkError::Rejected))
    } else if length > limit {
        Err(FramingError::TooLong { length, limit }.into())
    } else {
        Ok(length)
    }
}

/// Reads one frame of at most `limit` bytes. Not cancel-safe.
pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin), limit: usize) -> Result<Vec<u8>, LinkError> {
    let mut header = Header::default();
    stream.read_exact(&mut header).await.map_err(lost)?;
    let mut frame = vec![0; parse_header(header, limit)?];
    stream.read_exact(&mut frame).await.map_err(lost)?;
    Ok(frame)
}

pub(super) async fn write(stream: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> Result<(), LinkError> {
    write_with_status(stream, DATA, frame).await.map_err(lost)
}

pub(super) async fn refuse(stream: &mut (impl AsyncWrite + Unpin), reason: &Refused) {
    // The connection ends either way.
    let _ = write_with_status(stream, reason.code().try_into().unwrap_or(u8::MAX), &[]).await;
}

async fn write_with_status(stream: &mut (impl AsyncWrite + Unpin), status: u8, frame: &[u8]) -> io::Result<()> {
    let [a, b, c, d] = u32::try_from(frame.len()).map_err(io::Error::other)?.to_be_bytes();
    stream.write_all(&[status, a, b, c, d]).await?;
    stream.write_all(frame).await?;
    stream.flush().await
}

/// [`LinkError`] is a released enum, and has no variant for I/O errors.
fn lost(error: io::Error) -> LinkError {
    tracing::debug!(%error, "the TCP connection of a credential exchange failed");
    LinkError::Silent
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_and_refusals_read_back_within_the_limit() {
        let mut bytes = Vec::new();
        write(&mut bytes, b"hello").await.unwrap();
        refuse(&mut bytes, &Refused::CutOff).await;
        let mut stream = &bytes[..];
        assert_eq!(read(&mut stream, 5).await.unwrap(), b"hello");
        assert!(matches!(read(&mut stream, 5).await, Err(LinkError::Rejected(Refused::CutOff))));
        assert!(matches!(read(&mut &bytes[..], 4).await, Err(LinkError::Framing(FramingError::TooLong { .. }))));
        assert!(matches!(read(&mut &bytes[..9], 5).await, Err(LinkError::Silent)));
    }
}
