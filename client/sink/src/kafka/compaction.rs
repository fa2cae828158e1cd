//! Asks Kafka whether it compacts a topic, with a request that rskafka lacks: version 1 of DescribeConfigs.

use std::io::{Read, Write};

use rskafka::messenger::RequestError;
use rskafka::protocol::api_key::ApiKey;
use rskafka::protocol::api_version::{ApiVersion, ApiVersionRange};
use rskafka::protocol::messages::{
    ReadVersionedError, ReadVersionedType, RequestBody, WriteVersionedError, WriteVersionedType,
};
use rskafka::protocol::primitives::{Boolean, Int8, Int16, Int32, NullableString, String_};
use rskafka::protocol::traits::{ReadType as _, WriteType as _};

use super::connection::Connection;

const VERSION: ApiVersion = ApiVersion(Int16(1));
const TOPIC_RESOURCE: i8 = 2;
const POLICY: &str = "cleanup.policy";

/// Whether Kafka keeps only the last record of each key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compaction {
    Off,
    On,
    /// Kafka has refused to tell.
    Unknown,
}

pub async fn of(connection: &Connection, topic: &str) -> Result<Compaction, RequestError> {
    match connection.request(Describe(topic)).await {
        // A broker that has no topic settings has none for compaction.
        Err(RequestError::NoVersionMatch { .. }) => Ok(Compaction::Off),
        result => result,
    }
}

/// Asks for the cleanup policy of this topic.
struct Describe<'a>(&'a str);

impl RequestBody for Describe<'_> {
    type ResponseBody = Compaction;
    const API_KEY: ApiKey = ApiKey::DescribeConfigs;
    const API_VERSION_RANGE: ApiVersionRange = ApiVersionRange::new(VERSION, VERSION);
    const FIRST_TAGGED_FIELD_IN_REQUEST_VERSION: ApiVersion = ApiVersion(Int16(4));
}

impl<W: Write> WriteVersionedType<W> for Describe<'_> {
    fn write_versioned(&self, out: &mut W, _: ApiVersion) -> Result<(), WriteVersionedError> {
        // One resource, with one setting and without its synonyms.
        Int32(1).write(out)?;
        Int8(TOPIC_RESOURCE).write(out)?;
        String_(self.0.to_owned()).write(out)?;
        Int32(1).write(out)?;
        String_(POLICY.to_owned()).write(out)?;
        Ok(Boolean(false).write(out)?)
    }
}

impl<R: Read> ReadVersionedType<R> for Compaction {
    fn read_versioned(input: &mut R, _: ApiVersion) -> Result<Self, ReadVersionedError> {
        let mut found = Self::Unknown;
        let _throttle_ms = Int32::read(input)?;
        for _resource in 0..Int32::read(input)?.0 {
            // A resource with an error has no settings.
            let _error = (Int16::read(input)?, NullableString::read(input)?);
            let _resource = (Int8::read(input)?, String_::read(input)?);
            for _setting in 0..Int32::read(input)?.0 {
                let (name, value) = (String_::read(input)?.0, NullableString::read(input)?.0);
                let _flags = (Boolean::read(input)?, Int8::read(input)?, Boolean::read(input)?);
                for _ in 0..Int32::read(input)?.0 {
                    let _synonym = (String_::read(input)?, NullableString::read(input)?, Int8::read(input)?);
                }
                if let Some(policies) = value.filter(|_| name == POLICY) {
                    found = if policies.contains("compact") { Self::On } else { Self::Off };
                }
            }
        }
        Ok(found)
    }
}
