//! Checks that a router shows all definitions. One before release 0.4 lacks rules and some indexes, but passes on the
//! cluster's status, which counts them. One before release 0.6 lacks references.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use borough_client::{Admin, Error};
use borough_proto::format::Feature;
use borough_proto::http_api::{Collection, Index, Reference};
use borough_proto::wire;

use super::omitted::is_unknown_route;
use crate::stdio::say;

/// What the cluster says about its definitions.
#[derive(Debug, Default)]
pub struct Census {
    /// By collection, how many rules and indexes need data format 4.
    counts: BTreeMap<String, u64>,
    may_have_references: bool,
}

impl Census {
    /// It never fails, because an export must be able to rescue the data of a cluster without a meta leader.
    pub async fn take(admin: &Admin) -> Self {
        match admin.describe_cluster().await {
            Ok(status) => {
                let format = admin.whoami().await.ok().and_then(|caller| caller.data_format);
                let may_have_references = format.is_some_and(|format| Feature::References.is_in(format));
                return Self { counts: status.format4_definitions, may_have_references };
            }
            // An older router needs the same right for the definitions as for the status.
            Err(Error::Forbidden(_)) => {}
            Err(error) => {
                // This route is as new as rules are, and needs no node.
                if admin.get("query-shapes").await.is_err_and(|error| is_unknown_route(&error)) {
                    say(&format!(
                        "warning: the router is too old to show rules and partial indexes, and the cluster cannot \
                         say whether it has any ({error})"
                    ));
                }
            }
        }
        Self::default()
    }

    /// # Errors
    /// When the cluster has counted more than the router has shown.
    pub fn check(&self, collection: &Collection, indexes: &[Index]) -> Result<()> {
        let is_new = |index: &&Index| wire::IndexInfo::from(index.definition()).is_extended();
        let shown = (collection.rules.len() + indexes.iter().filter(is_new).count()) as u64;
        let name = &collection.name;
        ensure!(
            self.counts.get(name).is_none_or(|&counted| counted <= shown),
            "the router does not show all rules and indexes of {name}: upgrade it first, or try again if they have \
             just changed"
        );
        Ok(())
    }

    /// The references of a collection. A router that is too old for them shows none.
    ///
    /// # Errors
    /// When the request fails.
    pub async fn references(&self, admin: &Admin, collection: &str) -> Result<Vec<Reference>, Error> {
        match admin.references(collection).await {
            Err(error) if is_unknown_route(&error) => {
                if self.may_have_references {
                    say(&format!("warning: the router is too old to show any references of {collection}"));
                }
                Ok(Vec::new())
            }
            found => found,
        }
    }
}
