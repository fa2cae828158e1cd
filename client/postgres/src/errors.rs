//! PostgreSQL's errors for logs, which must not have the values of rows. Its messages quote them, in any language.

use std::fmt;

use anyhow::Error;
use tokio_postgres::error::DbError;

/// The SQLSTATE classes about the server, the session or a right.
const SERVER_STATES: &[&str] = &["08", "25", "28", "3D", "40", "42501", "53", "55", "57", "58"];
/// Those of bad values, constraints and size limits, and of whatever a trigger, a function or an extension raises.
const DATA_STATES: &[&str] = &["22", "23", "27", "2F", "38", "39", "54", "P0", "XX"];

/// An error that a row may have caused. It has the error's code and the names from the schema, but not its message.
#[derive(Debug)]
pub struct DataError(String);

impl From<&DbError> for DataError {
    fn from(error: &DbError) -> Self {
        let code = error.code().code();
        let kind = match code {
            "22001" => "value too long",
            "22003" => "number out of range",
            "22007" | "22008" => "invalid date or time",
            "22021" => "invalid byte sequence",
            "22P02" => "invalid input syntax",
            "22P05" => "unsupported Unicode escape or character",
            "23502" => "violation of a not-null constraint",
            "23503" => "violation of a foreign key",
            "23505" => "violation of a unique constraint",
            "23514" => "violation of a check constraint",
            _ => "an error whose message is in PostgreSQL's log",
        };
        let names =
            [("column", error.column()), ("type", error.datatype()), ("constraint", error.constraint())];
        let names: String =
            names.iter().filter_map(|&(what, name)| Some(format!(", {what} {:?}", name?))).collect();
        Self(format!("{kind} (SQLSTATE {code}{names})"))
    }
}

impl fmt::Display for DataError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for DataError {}

/// Whether the statement would have failed with any values.
pub fn is_about_server(error: &DbError) -> bool {
    is_in(error, SERVER_STATES)
}

/// Replaces a message that can quote a row with a [`DataError`], and keeps our own context.
pub fn without_values(error: Error) -> Error {
    let cause = error.chain().find_map(|cause| cause.downcast_ref::<DbError>());
    let Some(cause) = cause.filter(|cause| can_quote_values(cause)) else { return error };
    let contexts = error.chain().take_while(|context| !context.is::<tokio_postgres::Error>());
    let contexts: Vec<_> = contexts.map(ToString::to_string).collect();
    contexts.into_iter().rfold(DataError::from(cause).into(), Error::context)
}

fn can_quote_values(error: &DbError) -> bool {
    // A trigger or a function can raise any code. The context then names its language, such as PL/pgSQL.
    is_in(error, DATA_STATES) || error.where_().is_some_and(|context| context.contains("PL/"))
}

fn is_in(error: &DbError, states: &[&str]) -> bool {
    states.iter().any(|state| error.code().code().starts_with(state))
}
