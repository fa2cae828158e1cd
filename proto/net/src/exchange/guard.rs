//! Carries a [`wire::Guard`] in the metadata of any call that changes the catalog.

use borough_proto::wire;
use prost::Message as _;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

const KEY: &str = "borough-guard-bin";

/// A node of release 0.7 would ignore `guard`, so pass one only from data format 8.
pub fn request<T>(message: T, guard: Option<wire::Guard>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(guard) = guard {
        request.metadata_mut().insert_bin(KEY, MetadataValue::from_bytes(&guard.encode_to_vec()));
    }
    request
}

/// The message and the guard of a [`request`].
///
/// # Errors
/// `InvalidArgument` for a malformed guard.
pub fn split<T>(request: Request<T>) -> Result<(T, Option<wire::Guard>), Status> {
    let guard = request.metadata().get_bin(KEY).map(|value| {
        let guard = value.to_bytes().ok().and_then(|bytes| wire::Guard::decode(bytes).ok());
        guard.ok_or_else(|| Status::invalid_argument("the guard is malformed"))
    });
    Ok((request.into_inner(), guard.transpose()?))
}
