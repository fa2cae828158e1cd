//! Turns client errors into advice in terms of commands and flags.

use borough_client::Error;
use borough_launch::shell::quoted;
use borough_net::http_client::BadCertificate;
use borough_proto::rest::http_api::{IndexDefinition, IndexScope};
use serde_json::json;

const CHECK_ADDRESS: &str = "check that --router or BOROUGH_ROUTER points at a running router";

/// The error with its causes, and a hint if there is an obvious next step.
pub fn explain(error: &anyhow::Error) -> String {
    let cause = error.chain().find_map(|cause| cause.downcast_ref::<Error>());
    match cause.and_then(|cause| index_hint(cause).or_else(|| hint(cause).map(str::to_owned))) {
        Some(hint) => format!("{error:#}\nhint: {hint}"),
        None => format!("{error:#}"),
    }
}

/// The command that creates a suggested index.
pub fn index_command(collection: &str, name: &str, index: &IndexDefinition) -> String {
    let mut words = Vec::from(["borough", "index", "create", collection, name].map(str::to_owned));
    for field in &index.fields {
        let options =
            [(field.ignore_case, ":ignore-case"), (field.array, ":array"), (field.descending, ":desc")];
        let options =
            String::from_iter(options.into_iter().filter(|(is_set, _)| *is_set).map(|(_, text)| text));
        // The flag takes a bare comma for a list of fields.
        let path = match field.field.as_str() {
            path if path.starts_with('.') || !path.contains(',') => path.to_owned(),
            path => format!(".{}", String::from_iter(path.split('.').map(|name| json!([name]).to_string()))),
        };
        words.push(format!("--field={}", quoted(&format!("{path}:{}{options}", field.kind))));
    }
    words.extend((index.scope == IndexScope::Partition).then(|| "--scope=partition".to_owned()));
    words.join(" ") + " --wait"
}

fn index_hint(error: &Error) -> Option<String> {
    let Error::Invalid(refusal) = error else { return None };
    let problem = &refusal.problem;
    let (collection, name) = (problem.collection.as_ref()?, problem.suggested_name.as_ref()?);
    let command = index_command(collection, name, problem.suggested_index.as_ref()?);
    let scan = if problem.can_scan { "; to read the whole collection, add --scan" } else { "" };
    Some(format!("to create the index, run `{command}`{scan}"))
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
        Error::Invalid(refusal) if refusal.problem.can_scan => "to read the whole collection, add --scan",
        Error::Invalid(refusal) if refusal.problem.needs_query => {
            "`borough query COLLECTION --filter ... --scan` needs no index, and counts with --total-size"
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
