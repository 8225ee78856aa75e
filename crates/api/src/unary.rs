//! The implementation of unary RPCs that the generated stubs share. tonic's code for a unary RPC is
//! large, and is generic over the request and response types. This module instantiates that code
//! with a single pair of types, so it is compiled once instead of once for each method.

use bytes::{Buf, Bytes};
use prost::Message;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{self, BoxFuture, StdError, http};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status, client, server};

/// Something that can be sent.
pub trait Outgoing: Send + Sync {
    /// Appends its bytes.
    fn write(&self, out: &mut EncodeBuf<'_>);
}

impl<M: Message> Outgoing for M {
    fn write(&self, out: &mut EncodeBuf<'_>) {
        self.encode_raw(out);
    }
}

/// A message of any type.
pub type AnyMessage = std::sync::Arc<dyn Outgoing>;

/// Sends any message, and leaves a received one to [`decode`].
#[derive(Clone, Copy, Debug)]
pub struct AnyCodec;

impl Codec for AnyCodec {
    type Encode = AnyMessage;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for AnyCodec {
    type Item = AnyMessage;
    type Error = Status;

    fn encode(&mut self, message: AnyMessage, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.write(out);
        Ok(())
    }
}

impl Decoder for AnyCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}

/// Hides the type of a message.
pub fn erase(message: impl Message + 'static) -> AnyMessage {
    std::sync::Arc::new(message)
}

/// Decodes a received message.
///
/// # Errors
/// `Internal`, as with tonic's own codec.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

pub(crate) async fn call<T, In, Out>(
    grpc: &mut client::Grpc<T>,
    request: Request<In>,
    path: PathAndQuery,
) -> Result<Response<Out>, Status>
where
    T: client::GrpcService<Body>,
    T::ResponseBody: codegen::Body + Send + 'static,
    <T::ResponseBody as codegen::Body>::Error: Into<StdError>,
    In: Message + 'static,
    Out: Message + Default,
{
    let (metadata, bytes, extensions) =
        grpc.unary(request.map(erase), path, AnyCodec).await?.into_parts();
    Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
}

type Reply = BoxFuture<Response<AnyMessage>, Status>;

/// The handler of any method.
pub(crate) struct Method(Box<dyn FnMut(Request<Bytes>) -> Result<Reply, Status> + Send>);

impl Method {
    pub(crate) fn new<In: Message + Default, S>(mut service: S) -> Self
    where
        S: UnaryService<In, Response: Message + 'static, Future: Send + 'static> + Send + 'static,
    {
        Self(Box::new(move |request| {
            let (metadata, extensions, bytes) = request.into_parts();
            let reply = service.call(Request::from_parts(metadata, extensions, decode(bytes)?));
            Ok(Box::pin(async { Ok(reply.await?.map(erase)) }))
        }))
    }

    #[inline(never)]
    pub(crate) fn serve<B>(
        self,
        mut grpc: server::Grpc<AnyCodec>,
        request: http::Request<B>,
    ) -> BoxFuture<http::Response<Body>, std::convert::Infallible>
    where
        B: codegen::Body<Error: Into<StdError> + Send> + Send + 'static,
    {
        Box::pin(async move { Ok(grpc.unary(self, request).await) })
    }
}

impl UnaryService<Bytes> for Method {
    type Response = AnyMessage;
    type Future = Reply;

    fn call(&mut self, request: Request<Bytes>) -> Reply {
        (self.0)(request).unwrap_or_else(|status| Box::pin(std::future::ready(Err(status))))
    }
}
