//! Renders the list of collections once for each cluster map.
//!
//! With their rules, the collections can take megabytes. If each request rendered them, a few hundred would keep the
//! router's threads from all other requests for seconds.

use std::sync::{Arc, Weak};

use borough_proto::ClusterMap;
use borough_proto::rest::http_api::Collection;
use bytes::Bytes;
use parking_lot::Mutex;

/// The list of the map that was last asked for.
#[derive(Default)]
pub struct CollectionList(Mutex<Rendered>);

#[derive(Default)]
struct Rendered {
    map: Weak<ClusterMap>,
    json: Bytes,
}

impl CollectionList {
    /// The body of `GET /admin/v1/collections`.
    pub fn of(&self, map: &Arc<ClusterMap>) -> Bytes {
        let mut last = self.0.lock();
        if last.map.as_ptr() != Arc::as_ptr(map) {
            let mut items: Vec<_> =
                map.wire().collections.iter().map(|info| Collection::new(info, map)).collect();
            items.sort_by(|a, b| a.name.cmp(&b.name));
            let json = serde_json::json!({"items": items}).to_string().into();
            *last = Rendered { map: Arc::downgrade(map), json };
        }
        last.json.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::{Arc, ClusterMap, CollectionList};

    #[test]
    fn requests_share_the_list_until_the_map_changes() {
        let (list, map) = (CollectionList::default(), Arc::new(ClusterMap::default()));
        let first = list.of(&map);
        assert_eq!(first, r#"{"items":[]}"#);
        assert_eq!(list.of(&map).as_ptr(), first.as_ptr());
        assert_ne!(list.of(&Arc::new(ClusterMap::default())).as_ptr(), first.as_ptr());
    }
}
