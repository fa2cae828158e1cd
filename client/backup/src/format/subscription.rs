//! Subscriptions as a cut file defines them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use borough_proto::wire;
use prost::Message as _;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Subscription {
    pub name: String,
    pub collection: String,
    pub dead_letters: Option<String>,
    /// Events that it had dropped, and that no seek had given up yet.
    pub missing: u64,
    /// The catalog's whole message, so that no option is left out. It has the id in the chain's records.
    #[serde(serialize_with = "encode", deserialize_with = "decode")]
    pub(crate) definition: wire::SubscriptionInfo,
}

impl Subscription {
    pub(crate) fn new(info: &wire::SubscriptionInfo, map: &wire::ClusterMap, missing: u64) -> Self {
        let name_of =
            |id: u32| map.collections.iter().find(|found| found.id == id).map(|found| found.name.clone());
        Self {
            name: info.name.clone(),
            collection: name_of(info.collection).unwrap_or_default(),
            dead_letters: name_of(info.dead_letters),
            missing,
            definition: info.clone(),
        }
    }

    pub(crate) fn restored(&self) -> wire::RestoredSubscription {
        wire::RestoredSubscription {
            info: Some(wire::SubscriptionInfo { name: self.name.clone(), ..self.definition.clone() }),
            collection: self.collection.clone(),
            dead_letters: self.dead_letters.clone().unwrap_or_default(),
        }
    }
}

fn encode<S: Serializer>(info: &wire::SubscriptionInfo, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(info.encode_to_vec()))
}

fn decode<'de, D: Deserializer<'de>>(deserializer: D) -> Result<wire::SubscriptionInfo, D::Error> {
    let bytes = STANDARD.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)?;
    wire::SubscriptionInfo::decode(bytes.as_slice()).map_err(D::Error::custom)
}
