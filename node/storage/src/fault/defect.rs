//! Planted defects, which prove that the chaos harness finds bugs.
//!
//! They exist only with the `defects` feature, and the environment variable `JEPSEN_DEFECT` selects one. Each
//! breaks exactly one rule that a guarantee depends on.

/// A rule that is broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    /// Writes are acknowledged before the log has reached the disk (I1).
    AnswerBeforeSync,
    /// New files of the log are not made durable in their directory (I3).
    SkipDirectorySync,
    /// A leader answers reads without asking a quorum whether it still is one (I7).
    ReadWithoutQuorum,
    /// Each unit of a log entry is applied twice (I5).
    ApplyTwice,
    /// Writes do not update the cache (I7).
    StaleCache,
    /// Snapshots omit sessions and idempotency records.
    ForgetRequests,
    /// The receiver of a snapshot drops the keys that arrive out of order (I5).
    TrustKeyOrder,
    /// Replicas serve session reads before they have applied what the session has seen.
    ForgetSession,
    /// Replicas ignore the staleness limit of a read.
    ForgetStaleness,
    /// Requests that name a newer epoch than the node's map has are answered all the same (I6).
    IgnoreEpoch,
    /// Any other map replaces the one that the node has, also an older one (I6).
    OlderMaps,
    /// A process started from a copied data directory replaces the live node (I11).
    CopyWins,
    /// A pull forgets the leases that end within half a second.
    ForgetLease,
    /// Some writes get no change record.
    SkipChange,
    /// The change records of a unit that was rolled back are kept.
    TellAborted,
    /// A read of changes continues after records that were trimmed.
    TrimSilently,
    /// A page of changes may end between two records of one position.
    EndPageAnywhere,
    /// A resolve records its changes at the positions of the prepare.
    FinishAtVersion,
    /// A cut lets writes through.
    CutWithoutGate,
    /// A cut counts although no shard has confirmed it.
    CutWithoutConfirm,
    /// A cut does not wait for the participants of committed transactions.
    CutWithOpenDecision,
    /// A shard lets writes through as soon as it has reported its position.
    TellAndOpen,
    /// A late duplicate of a restored batch is installed again.
    InstallOldPage,
    /// New versions do not start above the restored or inherited ones.
    ReuseVersions,
    /// A shard is sealed in the middle of a transaction (I16).
    ReleaseReserved,
    /// A replaced shard answers reads from its own data (I16).
    ServeReleased,
    /// A replaced shard forwards a resent write that it has already applied (I9).
    ForwardApplied,
    /// A split or merge does not copy idempotency records.
    ForgetKeys,
    /// A claim that shares the record of its write is missing from splits and backups.
    CopyWithoutClaim,
    /// An idempotency record expires by the time in its key, however wrong that is.
    ExpireByKeyTime,
    /// The filter of recent idempotency keys ignores those that were stored before a restart, a snapshot or a split.
    FilterStartsEmpty,
    /// Apply takes an id for new although its caller has chosen it.
    ChosenIdUnchecked,
    /// Apply takes a unique value of its own shard without looking for another owner (I13).
    OwnClaimUnchecked,
    /// Apply gives away a value whose claim is an index row (I13).
    ClaimRowIgnored,
    /// A split or merge does not store the claims that index rows stand for (I13).
    ClaimRowUncopied,
    /// A local split leaves half of the documents out of its seeds (I16).
    SeedLosesDocuments,
    /// A replaced shard forwards a listing to its first successor only.
    ListByMap,
    /// Recovery aborts a prepare without asking the coordinator's shard (I12).
    CommitByGuess,
    /// An inquiry answers "aborted" without writing an abort record (I12).
    NoFence,
    /// Locks are not loaded after a restart or a snapshot (I12).
    ForgetReservation,
    /// Reads do not wait for locks (I12).
    ReadPastReservation,
    /// A commit record applies to any prepare of the transaction, also a late copy (I12).
    FinishAnyVersion,
    /// The index row of a changed value is not removed (I13).
    RowLeftBehind,
    /// A claim is taken over without reading its owner (I13).
    ClaimWithoutOwnerCheck,
    /// An expired document keeps its unique values when it is overwritten (I13).
    ExpiredOwnerCounts,
    /// A backfill does not wait for transactions that were prepared before the index existed (I13).
    BuildSkipsReserved,
    /// A commit record is dropped before all participants have resolved (I12).
    ForgetDecisionEarly,
    /// A rehearsal that succeeds is applied without the rest of its transaction (I12).
    ProposeHalf,
    /// A participant's refusal is answered without going through the coordinator's log (I9).
    RefuseUnrecorded,
    /// A replayed success commits the prepares of the retry too (I12).
    CommitOnRepeat,
    /// A duplicate prepare replaces the first one (I12).
    CopyReplaces,
    /// A document is seen to expire while a transaction that checked it is undecided (I12).
    TrustClocks,
    /// A query does not wait for the transactions that write its global rows (I12).
    ReadPastGlobalRow,
    /// A backfill writes no global rows (I13).
    BuildSkipsGlobalRows,
    /// Cached global rows are not dropped when they change (I7).
    StaleGlobalRows,
    /// A voter votes while its promise to the leader lasts (I19).
    BreakPromise,
    /// A lease lasts longer than the promises (I19).
    LongLease,
    /// A lease outlasts the membership whose voters have promised it (I19).
    LeaseAcrossMembers,
    /// A replica votes as soon as it has opened (I19).
    ForgetPromise,
    /// A leader keeps its lease while it transfers its leadership (I19).
    TransferWithLease,
    /// A lease serves the reads that decide who owns a unique value (I19).
    LeaseForClaims,
    /// A vouch counts although it names another leader or term (I19).
    TrustAnyVouch,
    /// One vouch is enough, however many voters there are (I19).
    VouchIsQuorum,
    /// A replica repeats its first vouch for all later reads (I19).
    ReuseVouch,
    /// A vouch also counts for the other reads of its message (I19).
    ShareVouch,
    /// Apply goes on reading the documents that were cached before a snapshot (I7).
    CacheOutlivesSnapshot,
    /// Followers do not read ahead, and their backlog neither slows callers down nor counts against them.
    IgnoreBacklog,
    /// A replica that lacks its data counts as able to take over.
    CountEmptyReplica,
    /// No disk counts as slow, and a candidate waits only briefly for its votes.
    IgnoreSlowDisk,
}

#[cfg(feature = "defects")]
mod chosen {
    use std::sync::LazyLock;

    use super::Defect;

    const ALL: &[(&str, Defect)] = &[
        ("answer-before-sync", Defect::AnswerBeforeSync),
        ("skip-directory-sync", Defect::SkipDirectorySync),
        ("read-without-quorum", Defect::ReadWithoutQuorum),
        ("apply-twice", Defect::ApplyTwice),
        ("stale-cache", Defect::StaleCache),
        ("forget-requests", Defect::ForgetRequests),
        ("trust-key-order", Defect::TrustKeyOrder),
        ("forget-session", Defect::ForgetSession),
        ("forget-staleness", Defect::ForgetStaleness),
        ("ignore-epoch", Defect::IgnoreEpoch),
        ("older-maps", Defect::OlderMaps),
        ("copy-wins", Defect::CopyWins),
        ("forget-lease", Defect::ForgetLease),
        ("skip-change", Defect::SkipChange),
        ("tell-aborted", Defect::TellAborted),
        ("trim-silently", Defect::TrimSilently),
        ("end-page-anywhere", Defect::EndPageAnywhere),
        ("finish-at-version", Defect::FinishAtVersion),
        ("cut-without-gate", Defect::CutWithoutGate),
        ("cut-without-confirm", Defect::CutWithoutConfirm),
        ("cut-with-open-decision", Defect::CutWithOpenDecision),
        ("tell-and-open", Defect::TellAndOpen),
        ("install-old-page", Defect::InstallOldPage),
        ("reuse-versions", Defect::ReuseVersions),
        ("release-reserved", Defect::ReleaseReserved),
        ("serve-released", Defect::ServeReleased),
        ("forward-applied", Defect::ForwardApplied),
        ("forget-keys", Defect::ForgetKeys),
        ("copy-without-claim", Defect::CopyWithoutClaim),
        ("expire-by-key-time", Defect::ExpireByKeyTime),
        ("filter-starts-empty", Defect::FilterStartsEmpty),
        ("chosen-id-unchecked", Defect::ChosenIdUnchecked),
        ("own-claim-unchecked", Defect::OwnClaimUnchecked),
        ("claim-row-ignored", Defect::ClaimRowIgnored),
        ("claim-row-uncopied", Defect::ClaimRowUncopied),
        ("seed-loses-documents", Defect::SeedLosesDocuments),
        ("list-by-map", Defect::ListByMap),
        ("commit-by-guess", Defect::CommitByGuess),
        ("no-fence", Defect::NoFence),
        ("forget-reservation", Defect::ForgetReservation),
        ("read-past-reservation", Defect::ReadPastReservation),
        ("finish-any-version", Defect::FinishAnyVersion),
        ("row-left-behind", Defect::RowLeftBehind),
        ("claim-without-owner-check", Defect::ClaimWithoutOwnerCheck),
        ("expired-owner-counts", Defect::ExpiredOwnerCounts),
        ("build-skips-reserved", Defect::BuildSkipsReserved),
        ("forget-decision-early", Defect::ForgetDecisionEarly),
        ("propose-half", Defect::ProposeHalf),
        ("refuse-unrecorded", Defect::RefuseUnrecorded),
        ("commit-on-repeat", Defect::CommitOnRepeat),
        ("copy-replaces", Defect::CopyReplaces),
        ("trust-clocks", Defect::TrustClocks),
        ("read-past-global-row", Defect::ReadPastGlobalRow),
        ("build-skips-global-rows", Defect::BuildSkipsGlobalRows),
        ("stale-global-rows", Defect::StaleGlobalRows),
        ("break-promise", Defect::BreakPromise),
        ("long-lease", Defect::LongLease),
        ("lease-across-members", Defect::LeaseAcrossMembers),
        ("forget-promise", Defect::ForgetPromise),
        ("transfer-with-lease", Defect::TransferWithLease),
        ("lease-for-claims", Defect::LeaseForClaims),
        ("trust-any-vouch", Defect::TrustAnyVouch),
        ("vouch-is-quorum", Defect::VouchIsQuorum),
        ("reuse-vouch", Defect::ReuseVouch),
        ("share-vouch", Defect::ShareVouch),
        ("cache-outlives-snapshot", Defect::CacheOutlivesSnapshot),
        ("ignore-backlog", Defect::IgnoreBacklog),
        ("count-empty-replica", Defect::CountEmptyReplica),
        ("ignore-slow-disk", Defect::IgnoreSlowDisk),
    ];

    static CHOSEN: LazyLock<Option<Defect>> = LazyLock::new(|| {
        let name = std::env::var("JEPSEN_DEFECT").ok()?;
        let found = ALL.iter().find(|(known, _)| *known == name);
        match found {
            // The harness checks for this line, because a binary without the defect would pass every run.
            Some(_) => tracing::warn!(
            %name, "a rule is broken on purpose"),
            None => tracing::error!(
        %name, "ignoring an unknown JEPSEN_DEFECT"),
        }
        found.map(|(_, defect)| *defect)
    });

    pub fn get() -> Option<Defect> {
        *CHOSEN
    }
}

#[cfg(not(feature = "defects"))]
mod chosen {
    use super::Defect;

    pub const fn get() -> Option<Defect> {
        None
    }
}

#[cfg(any(test, feature = "testing"))]
thread_local! {
    /// Plants a defect in one unit test.
    pub static PLANTED: std::cell::Cell<Option<Defect>> = const { std::cell::Cell::new(None) };
}

/// The defect of this process. An assertion that a defect can violate checks for it, so that the harness gets to see
/// the defect's effects.
#[inline]
pub fn planted() -> Option<Defect> {
    #[cfg(any(test, feature = "testing"))]
    if PLANTED.get().is_some() {
        return PLANTED.get();
    }
    chosen::get()
}

/// Whether this process has the defect.
#[inline]
pub fn has(defect: Defect) -> bool {
    planted() == Some(defect)
}
