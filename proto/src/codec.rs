//! A protobuf codec like [`tonic_prost`], but with buffers sized to the message.
//!
//! tonic allocates two 8 KiB buffers for the lifetime of each call or stream. Most messages are a few hundred
//! bytes, and most watch and keep-alive streams are idle. With tonic's codec, a server with a thousand calls
//! in flight would need 16 MB of buffers.

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, EncodeBuf, Encoder};
use tonic_prost::ProstDecoder;

/// Initial size of the send buffer. It fits small messages, and each larger message gets its own allocation.
const SEND_BUFFER_BYTES: usize = 1 << 10;

/// Initial size of the receive buffer, which grows on demand to fit the received data or the declared message
/// length. Decompression grows the buffer in steps of this size, so accepting compressed messages would
/// require a nonzero value.
const RECEIVE_BUFFER_BYTES: usize = 0;

/// Encoded data is yielded once it reaches this size, even if more messages are ready. Matches tonic's
/// default.
const YIELD_THRESHOLD_BYTES: usize = 32 << 10;

/// A protobuf codec that sizes its buffers to the message.
#[derive(Debug, Clone)]
pub struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = PresizedEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> PresizedEncoder<T> {
        PresizedEncoder(PhantomData)
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstDecoder::new(BufferSettings::new(RECEIVE_BUFFER_BYTES, YIELD_THRESHOLD_BYTES))
    }
}

/// An encoder that reserves a message's full length up front instead of growing the buffer by doubling.
#[derive(Debug, Clone)]
pub struct PresizedEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for PresizedEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.reserve(message.encoded_len());
        // The space is reserved, so encoding cannot fail and the length need not be computed again.
        message.encode_raw(into);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(SEND_BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
    }
}
