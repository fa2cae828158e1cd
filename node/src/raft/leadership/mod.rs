//! Who leads a group, how a leader proves that, and who could take over.

pub(crate) mod check_quorum;
pub(crate) mod confirm;
pub(crate) mod contact;
pub(crate) mod lag;
pub(crate) mod lease;
