//! Turns the errors of a disk or an S3 server into a cause and a remedy.

use std::error::Error;
use std::io::{self, ErrorKind};

use crate::hinted::{has_hint, hinted};

pub const FULL: &str = "free some space or raise the quota; the backup then resumes where it stopped";
#[cfg(feature = "s3")]
pub const CHECK_PROXY: &str =
    "check the proxy in HTTPS_PROXY, HTTP_PROXY or AWS_PROXY_URL, or add the server to NO_PROXY";

/// Whether the disk or the bucket has refused a write for lack of space.
pub(crate) fn is_full(error: &anyhow::Error) -> bool {
    has_hint(error, FULL)
}

pub fn explain(verb: &str, path: &str, error: impl Into<anyhow::Error>) -> anyhow::Error {
    let error = error.into();
    let cause = error.root_cause().to_string();
    let otherwise = if path.starts_with("s3://") {
        "check the endpoint and any proxy, and that the server is running"
    } else {
        "check the disk"
    };
    let hint = error.chain().find_map(remedy).unwrap_or(otherwise);
    hinted(format!("cannot {verb} {path}: {cause:.300}"), hint)
}

fn remedy(cause: &(dyn Error + 'static)) -> Option<&'static str> {
    #[cfg(feature = "s3")]
    if let Some(refused) = cause.downcast_ref::<super::s3::Refused>() {
        return refused.remedy();
    } else if cause.to_string().starts_with("tunnel error") {
        // The library does not export that error's type.
        return Some(CHECK_PROXY);
    } else if borough_net::http_client::BadCertificate::find(cause).is_some() {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_a_disk_have_a_cause_and_a_remedy() {
        for (number, cause, remedy) in
            [(13, "Permission denied", "give this user access"), (28, "No space", "free some space")]
        {
            let text = explain("write", "x", io::Error::from_raw_os_error(number)).to_string();
            assert!(text.contains(cause) && text.contains(remedy), "{text}");
        }
    }
}
