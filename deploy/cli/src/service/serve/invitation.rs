//! The file that `borough invite` writes: TOML with a version, and a checksum in its last line.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use borough_net::tls::parse_pem;
use borough_proto::cluster::token;
use borough_proto::rest::http_api::format_time;
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use super::directory::{Stage, State};
use crate::exit::Failure;
use crate::text;

const HEADER: &str =
    "# Made by `borough invite`. It holds a node's key: keep it as secret as an admin token.";
const VERSION_KEY: &str = "borough-invitation = ";
const VERSION: u32 = 1;
const CHECKSUM_KEY: &str = "checksum = ";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    Invitation,
    Renewal,
}

/// An invitation or a renewal. It has no `Debug`, because of its key.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Invitation {
    pub kind: Kind,
    /// The digest of its key, in hex.
    pub id: String,
    pub address: String,
    /// Of the API. A renewal has 0, and no seeds.
    pub port: u16,
    pub seeds: Vec<String>,
    pub ca_cert: String,
    pub node_cert: String,
    pub node_key: String,
    /// In a renewal, for the machine that has their keys.
    pub admin_cert: Option<String>,
    pub backup_cert: Option<String>,
}

/// Mail and editors change line ends, indentation and empty lines, and none of them matters.
fn lines(text: &str) -> Vec<&str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty()).collect()
}

fn checksum_line(lines: &[&str]) -> String {
    format!("{CHECKSUM_KEY}\"{}\"", HEXLOWER.encode(&token::digest(&lines.join("\n"))))
}

impl Invitation {
    /// The content of its file.
    ///
    /// # Errors
    /// None that is expected.
    pub fn text(&self) -> Result<String> {
        let body = format!("{HEADER}\n{VERSION_KEY}{VERSION}\n{}", toml::to_string(self)?);
        Ok(format!("{body}{}\n", checksum_line(&lines(&body))))
    }

    /// No error quotes the text.
    pub(super) fn parse(text: &str) -> Result<Self> {
        const DAMAGED: &str = "the file is damaged or incomplete; copy it again, or make a new one";
        let lines = lines(text);
        ensure!(!lines.is_empty(), "the file is empty; copy it again");
        let version = lines.iter().find_map(|line| line.strip_prefix(VERSION_KEY)?.parse::<u32>().ok());
        ensure!(
            version.is_some() || lines.first().is_some_and(|first| HEADER.starts_with(first)),
            "this is not a file from `borough invite`"
        );
        ensure!(
            version <= Some(VERSION),
            "the file is from a newer version; upgrade Borough on this machine"
        );
        let (_, body) =
            lines.split_last().filter(|(last, body)| **last == checksum_line(body)).context(DAMAGED)?;
        toml::from_str(&body.join("\n")).map_err(|_| anyhow!(DAMAGED))
    }

    /// Reads a file that must be of this `kind`.
    pub(super) fn read(path: &Path, kind: Kind) -> Result<Self, Failure> {
        let text = text::read_file(path).map_err(|error| Failure::Security(format!("{error:#}")))?;
        let unusable = |why: &str| Failure::Security(format!("{}: {why}", path.display()));
        let found = Self::parse(&text).map_err(|error| unusable(&error.to_string()))?;
        match found.kind {
            _ if found.kind == kind => Ok(found),
            Kind::Renewal => Err(unusable(
                "this is a renewal, for --install. To join, make an invitation with `borough invite`, without --renew",
            )),
            Kind::Invitation => Err(unusable(
                "this is an invitation, for --join. To renew a certificate, make a file with `borough invite --renew`",
            )),
        }
    }

    /// Returns when its certificate expires, unless that is not valid now.
    pub(super) fn check_dates(&self) -> Result<String, Failure> {
        let name = if self.kind == Kind::Invitation { "invitation" } else { "renewal" };
        let unusable = |why: &str| {
            Failure::Security(format!("cannot use this {name}: {why}; make a new one with `borough invite`"))
        };
        let chain = parse_pem(self.node_cert.as_bytes()).map_err(unusable)?;
        chain.iter().try_for_each(|certificate| certificate.check_dates()).map_err(|why| unusable(&why))?;
        Ok(format_time(chain.iter().map(|certificate| certificate.not_after_ms).min().unwrap_or(0)))
    }

    /// The state of a directory in which it has been installed.
    pub(super) fn joining(&self) -> State {
        State {
            stage: Stage::Joining,
            address: Some(self.address.clone()),
            port: self.port,
            seeds: self.seeds.clone(),
            invitation: Some(self.id.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_file_is_read_whatever_its_line_ends() {
        let pem = "-----BEGIN X-----\nsecret\n-----END X-----\n";
        let invitation = Invitation {
            kind: Kind::Invitation,
            id: "ab".to_owned(),
            address: "fd00::2".to_owned(),
            port: 8080,
            seeds: vec!["[fd00::1]:7070".to_owned()],
            ca_cert: pem.to_owned(),
            node_cert: pem.to_owned(),
            node_key: pem.to_owned(),
            admin_cert: None,
            backup_cert: None,
        };
        let text = invitation.text().unwrap();
        assert_eq!(Invitation::parse(&text.replace('\n', " \r\n\r\n  ")).unwrap().text().unwrap(), text);
        let refusal = |text: &str| Invitation::parse(text).err().unwrap().to_string();
        for length in 1..text.len() - 1 {
            assert!(refusal(&text[..length]).contains("damaged or incomplete"), "{length}");
        }
        assert!(refusal(&text.replace("8080", "8081")).contains("damaged"));
        assert!(refusal(&text.replace("invitation = 1", "invitation = 2")).contains("newer version"));
        assert!(refusal(pem).contains("not a file from"));
    }
}
