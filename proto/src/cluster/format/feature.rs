//! What each data format adds. Other code asks for a [`Feature`], so that only this module knows the numbers.

use super::{V2, V3, V4, V5, V6, V7, V8};
use crate::{ClusterMap, wire};

/// A capability, or a change of behaviour, that starts with some data format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    // Documents and queries
    /// `:query`, and the expressions that it shares with the `if` of a write.
    Queries,
    /// `LIKE`, `ILIKE`, `IS`, `TIMESTAMP`, and paths that start with a dot.
    ExtendedQueries,
    /// Numbers of more than 40 digits are compared exactly.
    LongNumbers,
    /// A test of `id` or `sort` finds a number by its text, and the reverse.
    NumericKeys,
    /// Ids of digits sort and page as numbers, however their documents store them, also in new indexes.
    IdOrder,
    /// In a write's `if` and in new definitions, a bound such as `id < "98"` compares text, however the id is stored.
    TextBounds,
    /// A time may end in one of Go's numeric zone names.
    NumericZones,
    /// `ILIKE` folds `İ` to `i`.
    DottedI,
    /// A write is refused if one of its paths would be misread for lack of a leading dot.
    PathChecks,
    /// A reference's refusal names the missing target or the document at fault.
    NamedCulprits,
    /// A cascade deletes no document whose array also names a target that stays.
    SharedReferrers,
    /// An aggregate can add up and compare the values at a path with `[]`.
    ElementMeasures,
    /// A large prepare stores each of its documents under a key of its own.
    SeparateIntents,
    /// A unit can have a filter, which apply tests on the documents that have changed since they were found.
    WritesByFilter,
    /// An edit can leave its document out of the reply, and validates only the bytes that it adds.
    MinimalEdits,

    // Retries
    /// An idempotency key records its caller and its collections, and is kept for a guaranteed time.
    ProtectedKeys,
    /// A session omits the documents that a reply does not show, and keeps more replies in its pages.
    CompactSessions,
    /// An idempotency key lists the collections that it wrote to, so that a restore can undo it with them.
    UndoneKeys,
    /// A write that claims its key stores one record, and a key that starts with the time needs no age entry.
    CompactKeys,

    // Collections and indexes
    /// A collection can be told from an earlier one of the same name.
    Incarnations,
    /// The catalog changes only the options that a `PATCH` names, so concurrent ones do not undo each other.
    OptionPatches,
    /// The catalog lists a change until every shard has confirmed it. Each shard closes deleted collections and
    /// indexes in its log, and its entries name the epoch of the leader's map.
    ConfirmedChanges,
    /// Shards keep the sizes of collections and partitions.
    Sizes,
    /// A shard counts the documents of a collection from the first one on.
    Counts,
    /// Limits on the size of a collection or a partition.
    Quotas,
    /// Conditions that every document of a collection must meet.
    Rules,
    /// The catalog changes only the rules that a request names, so concurrent ones do not undo each other.
    RuleChanges,
    /// References between collections, and their enforcement within a partition.
    References,
    /// A reference can be enforced while it is checked, and its action can change in place.
    LastingReferences,
    /// A reference's path can have `[]`, and no write can put keys in an array that the path does not enter.
    ReferenceArrays,
    /// Word search, with its Unicode tables, and word indexes.
    Words,
    /// The tokenizer that normalises text, and the rebuild of word indexes with it.
    NormalizedWords,
    /// The rows of a word index say which fields have their term, and older word indexes are rebuilt for that.
    WordFields,
    /// Secondary indexes, and the definitions that shards keep of them.
    Indexes,
    /// A new index that ignores case does so in all alphabets, and also ignores how a letter is composed.
    UnicodeFolding,
    /// Global indexes, and array or descending fields.
    IndexOptions,
    /// Partial indexes, timestamp fields, and fields whose paths start with a dot.
    ExtendedIndexes,
    /// An index build proceeds in rounds that the catalog numbers.
    BuildRounds,
    /// Apply ends a backfill step by its limits, and takes the claims of its documents.
    BulkBackfill,
    /// A plain write takes the claims that belong to its own shard, without a transaction.
    OwnClaims,
    /// One record can be both such a claim and its index row.
    ClaimRows,
    /// The operation of an index build records the index's name.
    NamedBuilds,
    /// A rule or an index records the format that defined it, and keeps the meaning that it had there.
    VersionedDefinitions,
    /// A new index with partition scope also has rows for the documents that lack all of its fields.
    NullRows,
    /// So has a new index of a whole collection, unless it is partial.
    CollectionNullRows,
    /// One change of the catalog can have many definitions, or advance many builds.
    CatalogBatches,
    /// A change of the catalog can have an idempotency key and a condition.
    CatalogGuards,

    // Changes and subscriptions
    /// Change records, and the holds that keep them.
    Changes,
    /// A change record notes which images its collection kept at the time.
    RecordedImages,
    /// Each collection has a share of the space for change records.
    ChangeShares,
    /// Trimming notes which collections and ids lose change records, so that others' positions stay valid.
    SeparateExpiry,
    /// Splits and merges copy each collection's share of change records, and merged records get extra room.
    InheritedReserves,
    /// Subscriptions and their backlogs.
    Subscriptions,
    /// A subscription lists its consumers.
    Consumers,
    /// A backlog stays correct through a merge: it gets extra room, and its entries are also listed by time.
    MergedBacklogs,
    /// Delayed jobs and delayed retries.
    Delays,
    /// A job's time may have any supported spelling, and its record keeps the time that was asked for.
    JobTimes,
    /// Delivery holds back a job that a transaction has locked, and cancels one whose document has expired.
    JobChecks,
    /// A subscription can keep its events however long it has no workers.
    KeptWhenIdle,
    /// Apply refuses a write that gives a delayed job an unreadable time.
    CheckedJobTimes,
    /// The writes of a restore in place are marked, and give no events to subscriptions that are limited by type.
    RestoredEvents,

    // Erasure
    /// Erasure, which includes tracking the stored responses that have documents, and keeping no deleted key.
    Erasure,
    /// Purges, which remove deleted data from files.
    Purge,
    /// A split or merge drops the documents of a stored response once its source has dropped them.
    DroppedResponses,
    /// The change record of an erasure names its collection.
    NamedErasures,

    // Backups and standbys
    /// Backups and restores.
    Backups,
    /// Backups include subscriptions and their backlogs.
    BacklogBackups,
    /// A cluster can follow the backups of another.
    Standby,
    /// A standby keeps its previous cut during a full load.
    PreviousCut,
    /// A standby can be promoted while a cut is partly installed.
    ForcedPromotion,
    /// The cluster map records that a standby was promoted.
    RecordedPromotion,
    /// Backup chains outlive a restore, and the cluster map lists what they lack.
    ChainGaps,
    /// The meta group records the changes of definitions for backups, and a backlog's change names the seek that made it.
    DefinitionHistory,
    /// A chain's next cut copies the restored collections, and the catalog remembers each location's last cut.
    RestoredPages,
    /// The catalog lists the unfinished restores in place.
    RecordedRestores,
    /// A partition can be restored in place: a deletion can refuse to cascade, and backups learn of every erasure.
    PartitionRestore,

    // Security
    /// The catalog stores tokens and the cluster's security settings.
    StoredTokens,
    /// The rights `monitor`, `backup` and `schema`.
    NarrowRights,
    /// Certificates can be revoked.
    Revocation,
    /// An invitation admits only one node.
    SingleUseInvitations,

    // Operating a cluster
    /// Splits and merges of shards.
    Resharding,
    /// On fjall, each node writes the targets of a split from its own replica, and there may be more than two.
    LocalSplits,
    /// Splits and merges on different nodes run at once, and one that an operator asked for starts again after a failure.
    ConcurrentSplits,
    /// The targets of a split or merge get the indexes that their sources have completed meanwhile.
    InheritedIndexes,
    /// The cluster map records that the cluster was created with `--start-small`.
    StartSmall,
    /// The number of replicas can be changed, and the meta group grows with it.
    SetReplicas,
    /// A shard that has lost its quorum for good can be revived in the running cluster.
    Revival,
    /// The cluster has one storage engine, which new nodes adopt and a conversion changes.
    ClusterEngine,
    /// A shard's time can be set back, and the jobs that it made due too early wait again.
    TimeRepair,
    /// A time repair also sets back the tokens that were created at a future time.
    TokenTimeRepair,
    /// Apply stores an explanation as a code and its arguments, instead of a sentence.
    CodedHints,
}

impl Feature {
    /// The data format that introduced it. Replicas of different releases must agree on this, so it never changes (I5).
    pub const fn format(self) -> u32 {
        match self {
            Self::Indexes
            | Self::Changes
            | Self::Subscriptions
            | Self::Backups
            | Self::StoredTokens
            | Self::Resharding => V2,
            Self::Queries
            | Self::ProtectedKeys
            | Self::CompactSessions
            | Self::Incarnations
            | Self::OptionPatches
            | Self::Sizes
            | Self::Quotas
            | Self::IndexOptions
            | Self::RecordedImages
            | Self::ChangeShares
            | Self::Consumers
            | Self::MergedBacklogs
            | Self::Delays
            | Self::BacklogBackups
            | Self::Standby
            | Self::SetReplicas => V3,
            Self::ExtendedQueries
            | Self::LongNumbers
            | Self::ConfirmedChanges
            | Self::Rules
            | Self::ExtendedIndexes
            | Self::BuildRounds
            | Self::JobTimes
            | Self::JobChecks
            | Self::Erasure
            | Self::Purge
            | Self::PreviousCut
            | Self::ForcedPromotion
            | Self::RecordedPromotion
            | Self::NarrowRights
            | Self::Revocation
            | Self::StartSmall
            | Self::ClusterEngine => V4,
            Self::NumericKeys
            | Self::NumericZones
            | Self::DottedI
            | Self::PathChecks
            | Self::NamedBuilds
            | Self::VersionedDefinitions
            | Self::SingleUseInvitations
            | Self::TimeRepair => V5,
            Self::KeptWhenIdle
            | Self::SeparateExpiry
            | Self::CodedHints
            | Self::IdOrder
            | Self::LocalSplits
            | Self::NullRows
            | Self::References
            | Self::Words
            | Self::TokenTimeRepair => V6,
            Self::NormalizedWords
            | Self::LastingReferences
            | Self::ReferenceArrays
            | Self::NamedCulprits
            | Self::ChainGaps
            | Self::ConcurrentSplits
            | Self::InheritedIndexes
            | Self::Revival
            | Self::InheritedReserves
            | Self::DroppedResponses
            | Self::PartitionRestore => V7,
            Self::TextBounds
            | Self::DefinitionHistory
            | Self::RestoredPages
            | Self::BulkBackfill
            | Self::OwnClaims
            | Self::ClaimRows
            | Self::RecordedRestores
            | Self::UnicodeFolding
            | Self::ElementMeasures
            | Self::Counts
            | Self::WordFields
            | Self::CheckedJobTimes
            | Self::UndoneKeys
            | Self::NamedErasures
            | Self::RestoredEvents
            | Self::SharedReferrers
            | Self::SeparateIntents
            | Self::WritesByFilter
            | Self::MinimalEdits
            | Self::CompactKeys
            | Self::RuleChanges
            | Self::CatalogBatches
            | Self::CatalogGuards
            | Self::CollectionNullRows => V8,
        }
    }

    /// The last data format without it.
    pub const fn format_before(self) -> u32 {
        self.format() - 1
    }

    /// Whether data format `format` has it.
    pub const fn is_in(self, format: u32) -> bool {
        format >= self.format()
    }
}

impl wire::ClusterMap {
    /// Whether the cluster's data format has `feature`.
    pub fn has(&self, feature: Feature) -> bool {
        feature.is_in(self.format)
    }
}

impl ClusterMap {
    /// Whether the cluster's data format has `feature`.
    pub fn has(&self, feature: Feature) -> bool {
        self.wire().has(feature)
    }
}
