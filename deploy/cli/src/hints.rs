//! Turns client errors into advice in terms of commands and flags.

use borough_client::{Error, ProblemType};
use borough_net::http_client::BadCertificate;

const CHECK_ADDRESS: &str = "check that --router or BOROUGH_ROUTER points at a running router";

/// The error with its causes, and a hint if there is an obvious next step.
pub fn explain(error: &anyhow::Error) -> String {
    match error.chain().find_map(|cause| cause.downcast_ref::<Error>()).and_then(hint) {
        Some(hint) => format!("{error:#}\nhint: {hint}"),
        None => format!("{error:#}"),
    }
}

fn hint(error: &Error) -> Option<&'static str> {
    Some(match error {
        Error::Unauthorized(refusal) if refusal.problem.problem_type().is_some() => {
            "set BOROUGH_TOKEN or --token to a valid token"
        }
        Error::Transport { .. } => match BadCertificate::find(error) {
            None => CHECK_ADDRESS,
            Some(BadCertificate::UnknownIssuer) => {
                "to trust a private CA, pass its certificate with --ca or BOROUGH_CA"
            }
            Some(BadCertificate::Unusable) => {
                "if the server presents a CA certificate, issue it one with basicConstraints=CA:FALSE"
            }
            Some(BadCertificate::Expired) => "`borough doctor` says how to renew the router's certificate",
            Some(BadCertificate::Other) => return None,
        },
        // If the router has answered, its address is right.
        Error::DeadlineExceeded { last: Some(last), .. } => return hint(last),
        Error::DeadlineExceeded { .. } | Error::NotBorough(_) => CHECK_ADDRESS,
        Error::Invalid(refusal) if refusal.problem.can_scan => {
            "to create an index, run `borough index create COLLECTION NAME --field PATH:TYPE ... --wait`; \
             to read the whole collection, add --scan"
        }
        Error::Invalid(refusal) if refusal.problem.needs_query => {
            "`borough query COLLECTION --filter ... --scan` needs no index, and counts with --total-size"
        }
        Error::Invalid(refusal) if refusal.problem.kind == ProblemType::NoIndex.urn() => {
            "to create an index, run `borough index create COLLECTION NAME --field PATH:TYPE ... --wait`"
        }
        Error::Invalid(refusal) => match (refusal.problem.status, refusal.problem.field.as_deref()) {
            (404, Some("sort")) => "leave out --sort",
            (404, Some("id")) => "leave out --partition",
            (404, _) => "if the router address has a path, check it; usually it has none",
            (405, Some("sort")) => "add --sort",
            _ => return None,
        },
        _ => return None,
    })
}
