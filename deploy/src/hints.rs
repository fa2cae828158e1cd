//! Turns client errors into advice in terms of commands and flags.

use borough_client::{Error, ProblemKind, ProblemType};

const CHECK_ADDRESS: &str = "check that --router or BOROUGH_ROUTER points at a running router";

/// The error with its causes, and a hint if there is an obvious next step.
pub fn explain(error: &anyhow::Error) -> String {
    let text = format!("{error:#}");
    let Some(cause) = error.chain().find_map(|cause| cause.downcast_ref::<Error>()) else { return text };
    // The router's own advice is about an HTTP header.
    if let Some(problem) = cause.problem()
        && problem.problem_type() == Some(ProblemType::Unauthorized)
    {
        let advice = "set BOROUGH_TOKEN or --token to a valid token";
        if problem.detail.starts_with("the token") {
            return format!("{text}\nhint: {advice}");
        }
        return text.replacen(&problem.detail, advice, 1);
    }
    match hint(cause, &text) {
        Some(hint) => format!("{text}\nhint: {hint}"),
        None => text,
    }
}

fn hint(error: &Error, text: &str) -> Option<&'static str> {
    Some(match error {
        Error::Transport { .. } if text.contains("UnknownIssuer") => {
            "to trust a private CA, pass its certificate with --ca or BOROUGH_CA"
        }
        Error::Transport { .. } if text.contains("CaUsedAsEndEntity") => {
            "the server presents a CA certificate; issue it one with basicConstraints=CA:FALSE"
        }
        Error::Transport { .. } if text.contains("certificate") => return None,
        Error::Transport { .. } | Error::DeadlineExceeded { .. } | Error::NotBorough(_) => CHECK_ADDRESS,
        Error::CollectionNotFound(_) if text.contains("/v1)") => "leave /v1 out of the router address",
        Error::CollectionNotFound(_) if !text.contains("collection create") => {
            "create it with `borough collection create NAME`"
        }
        Error::Invalid(refusal) if refusal.problem.kind == ProblemKind::NO_INDEX.urn() => {
            "or run `borough index create COLLECTION NAME --field PATH:TYPE ... --wait`"
        }
        Error::Invalid(refusal) => match refusal.problem.status {
            404 if text.contains("not sorted") => "leave out --sort",
            404 => "check the path in the router address; usually it has none",
            400 if text.contains("only to partitions") => "leave out --partition",
            405 if text.contains("is sorted") => "add --sort",
            _ => return None,
        },
        _ => return None,
    })
}
