//! The query parameters that only `:watch` has.

use std::time::Duration;

use borough_proto::data::positions::HashRange;
use borough_proto::limits::DEADLINE_MAX;
use borough_proto::rest::http_api::Images;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchQuery {
    pub from: Start,
    pub wait: Duration,
    pub slice: Option<HashRange>,
    pub images: Option<Images>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Start {
    #[default]
    Now,
    Oldest,
    Documents,
}

pub fn start(text: &str) -> Result<Start, String> {
    match text {
        "now" => Ok(Start::Now),
        "oldest" => Ok(Start::Oldest),
        "documents" => Ok(Start::Documents),
        _ => Err(format!("from must be now, oldest or documents, not {text:?}; a token goes in pageToken")),
    }
}

pub fn wait(text: &str) -> Result<Duration, String> {
    let wait = humantime_serde::re::humantime::parse_duration(text).ok().filter(|wait| *wait <= DEADLINE_MAX);
    wait.ok_or_else(|| {
        format!("wait must be a duration from 0s to {DEADLINE_MAX:?}, such as 20s, not {text:?}")
    })
}

pub fn slice(text: &str) -> Result<HashRange, String> {
    let parse = |(number, count): (&str, &str)| {
        HashRange::slice(number.parse::<u32>().ok()?.checked_sub(1)?, count.parse().ok()?)
    };
    text.split_once('/')
        .and_then(parse)
        .ok_or_else(|| format!("slice must be K/N, with K from 1 to N, not {text:?}"))
}
