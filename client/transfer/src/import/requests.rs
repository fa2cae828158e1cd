//! Which documents of a window travel together: neighbours in the hash space.
//!
//! What a shard is given in one request is one entry of its log. A hundred documents in the order of a file meet nearly as many
//! shards as there are; in the order of their hashes they meet one or two, however the space is cut.

use borough_proto::limits;

use super::rows::Document;

/// Bytes of documents in a request, well below what it may have with its envelope.
const REQUEST_BYTES_MAX: usize = limits::BATCH_BYTES_MAX / 2;
/// Bytes of documents on their way at a time: large ones need no more to keep a cluster busy (I8).
pub const IN_FLIGHT_BYTES_MAX: usize = 8 * REQUEST_BYTES_MAX;

/// Stretches of the hash space that are sent side by side, so that what is on its way is for many shards.
const STRETCHES: usize = 32;

/// Bytes that documents add to a request.
pub fn bytes(documents: &[Document]) -> usize {
    documents.iter().map(|document| document.item.bytes()).sum()
}

/// The documents in requests of at most `batch`, each of them once.
pub fn split(documents: Vec<Document>, batch: usize) -> Vec<Vec<Document>> {
    split_by(documents, batch, |document| (&document.item.id, document.item.bytes()))
}

/// [`split`] for anything that has an id and a size.
pub fn split_by<T>(
    mut documents: Vec<T>,
    batch: usize,
    id_and_bytes: fn(&T) -> (&str, usize),
) -> Vec<Vec<T>> {
    documents.sort_by_cached_key(|document| borough_proto::cluster::key::hash_id(id_and_bytes(document).0));
    let mut requests: Vec<Vec<T>> = Vec::new();
    let mut bytes = 0;
    for document in documents {
        let more = id_and_bytes(&document).1;
        match requests.last_mut().filter(|request| request.len() < batch && bytes + more <= REQUEST_BYTES_MAX)
        {
            Some(request) => {
                bytes += more;
                request.push(document);
            }
            None => {
                bytes = more;
                requests.push(vec![document]);
            }
        }
    }
    requests
}

/// The requests as they are sent: of all stretches in turn, and of each in the order of hashes. Engines keep documents in that order,
/// so neighbours that come one after the other find the same pages.
pub fn side_by_side<T>(requests: Vec<Vec<T>>) -> Vec<Vec<T>> {
    let stretch = requests.len().div_ceil(STRETCHES).max(1);
    let mut numbered: Vec<_> = requests.into_iter().enumerate().collect();
    numbered.sort_by_key(|(number, _)| number % stretch);
    numbered.into_iter().map(|(_, request)| request).collect()
}
