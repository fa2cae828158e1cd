//! Tells apart a node's refusals that share a gRPC code, so that callers need not read the message.

use tonic::Status;
use tonic::metadata::MetadataValue;

const KEY: &str = "borough-cause";

/// Why a node has refused a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The caller's own certificate is revoked.
    CallerRevoked,
    /// A node uses the certificate that the caller wants to revoke.
    CertificateInUse,
}

impl Cause {
    fn name(self) -> &'static str {
        match self {
            Self::CallerRevoked => "caller-revoked",
            Self::CertificateInUse => "certificate-in-use",
        }
    }

    /// `status` with this cause in its metadata.
    pub fn mark(self, mut status: Status) -> Status {
        status.metadata_mut().insert(KEY, MetadataValue::from_static(self.name()));
        status
    }

    /// Whether `status` has this cause.
    pub fn explains(self, status: &Status) -> bool {
        status.metadata().get(KEY).is_some_and(|name| name == self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::{Cause, Status};

    #[test]
    fn only_the_mark_decides() {
        let revoked = || Status::unauthenticated(r#"the certificate "backup" was revoked"#);
        assert!(!Cause::CallerRevoked.explains(&revoked()));
        assert!(!Cause::CallerRevoked.explains(&Cause::CertificateInUse.mark(revoked())));

        let reworded = Cause::CertificateInUse.mark(Status::failed_precondition("node 2 presents it"));
        let received = Status::from_header_map(reworded.into_http::<()>().headers()).unwrap();
        assert!(Cause::CertificateInUse.explains(&received));
    }
}
