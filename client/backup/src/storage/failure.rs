//! Turns the errors of a disk or an S3 server into a cause and a remedy.

use std::error::Error;
use std::io::{self, ErrorKind};

use crate::hinted::hinted;

const FULL: &str = "free some space or raise the quota; the backup then resumes where it stopped";
const CHECK_PROXY: &str =
    "check the proxy in HTTPS_PROXY, HTTP_PROXY or AWS_PROXY_URL, or add the server to NO_PROXY";

pub fn explain(verb: &str, path: &str, error: impl Into<anyhow::Error>) -> anyhow::Error {
    let error = error.into();
    let reply = S3Reply(error.root_cause().to_string());
    let otherwise = if path.starts_with("s3://") {
        "check the endpoint, and that the server is running"
    } else {
        "check the disk"
    };
    let remedy = error.chain().find_map(remedy_by_type).or_else(|| reply.remedy()).unwrap_or(otherwise);
    hinted(format!("cannot {verb} {path}: {:.300}", reply.summary()), remedy)
}

/// Whether a "not found" is about the bucket instead of a file in it.
pub fn lacks_bucket(error: &dyn Error) -> bool {
    S3Reply(error.to_string()).element("Code") == Some("NoSuchBucket")
}

fn remedy_by_type(cause: &(dyn Error + 'static)) -> Option<&'static str> {
    #[cfg(feature = "s3")]
    if cause.is::<super::s3::ProxyFailed>() {
        return Some(CHECK_PROXY);
    } else if borough_proto::http_client::BadCertificate::find(cause).is_some() {
        return Some("to trust a private CA, set AWS_CA_BUNDLE to its PEM file");
    }
    Some(match cause.downcast_ref::<io::Error>()?.kind() {
        ErrorKind::PermissionDenied => "give this user access to the directory",
        ErrorKind::ReadOnlyFilesystem => "mount the file system read-write",
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => FULL,
        ErrorKind::NotFound => "check the path, and that its disk is mounted",
        ErrorKind::AlreadyExists | ErrorKind::NotADirectory => "the location must be a directory",
        _ => return None,
    })
}

/// An error's text, which may quote the status and body of an S3 response. It has to be searched, because the type in
/// which `object_store` keeps them is private.
struct S3Reply(String);

impl S3Reply {
    fn element(&self, name: &str) -> Option<&str> {
        Some(self.0.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
    }

    /// Leaves out the rest of an error body, which can repeat the request's session token.
    fn summary(&self) -> String {
        match self.element("Code").unwrap_or_default() {
            "" => self.0.clone(),
            code => format!("{code}: {}", self.element("Message").unwrap_or_default()),
        }
    }

    fn remedy(&self) -> Option<&'static str> {
        let (text, code) = (&self.0, self.element("Code").unwrap_or_default());
        Some(match code {
            "NoSuchBucket" => "create the bucket, or check its name and the endpoint",
            "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken" | "InvalidToken" => {
                "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN"
            }
            "RequestTimeTooSkewed" => "correct this machine's clock",
            _ if code.contains("Quota") || code.contains("Full") || text.contains("507 Insufficient") => FULL,
            _ if text.contains("Content-MD5") || code == "MissingContentMD5" => {
                "set AWS_CHECKSUM_ALGORITHM=sha256, which buckets with Object Lock need"
            }
            _ if text.contains("407 Proxy") => CHECK_PROXY,
            _ if text.contains("403 Forbidden") => {
                "allow these credentials to list, get, put and delete objects there"
            }
            _ if text.contains("region") => "set AWS_REGION to the bucket's region",
            "" => return None,
            _ => "the server refused the request; look up this error code in its documentation",
        })
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn errors_have_a_cause_and_a_remedy() {
        let s3 = |status: &str, code: &str| anyhow!("{status}: <Code>{code}</Code><Token>secret</Token>");
        for (error, cause, remedy) in [
            (io::Error::from_raw_os_error(13).into(), "Permission denied", "give this user access"),
            (io::Error::from_raw_os_error(28).into(), "No space", "free some space"),
            (s3("403 Forbidden", "AccessDenied"), "AccessDenied", "allow these credentials"),
            (s3("403 Forbidden", "QuotaExceeded"), "QuotaExceeded", "raise the quota"),
            (s3("400 Bad Request", "MissingContentMD5"), "MissingContentMD5", "AWS_CHECKSUM_ALGORITHM"),
            (s3("501 Not Implemented", "NotImplemented"), "NotImplemented", "the server refused"),
        ] {
            let text = explain("write", "x", error).to_string();
            assert!(text.contains(cause) && text.contains(remedy) && !text.contains("secret"), "{text}");
        }
    }
}
