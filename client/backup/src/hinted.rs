//! Errors of a backup run that come with a remedy. The cluster records only their cause.

#[derive(Debug, thiserror::Error)]
#[error("{cause}\nhint: {hint}")]
struct Hinted {
    cause: String,
    hint: &'static str,
}

pub(crate) fn hinted(cause: impl Into<String>, hint: &'static str) -> anyhow::Error {
    Hinted { cause: cause.into(), hint }.into()
}

pub(crate) fn has_hint(error: &anyhow::Error, hint: &str) -> bool {
    error.downcast_ref::<Hinted>().is_some_and(|hinted| hinted.hint == hint)
}

/// An error of [`Storage`](crate::Storage) or [`Worker`](crate::Worker) with its causes, but without its remedy.
pub fn without_hint(error: &anyhow::Error) -> String {
    let causes = error.chain().map(|cause| match cause.downcast_ref::<Hinted>() {
        Some(hinted) => hinted.cause.clone(),
        None => cause.to_string(),
    });
    causes.collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_remedy_is_left_out() {
        let error = hinted("cannot write a\nhint: b", "check the disk").context("cut 3");
        assert_eq!(format!("{error:#}"), "cut 3: cannot write a\nhint: b\nhint: check the disk");
        assert_eq!(without_hint(&error), "cut 3: cannot write a\nhint: b");
    }
}
