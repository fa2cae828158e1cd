//! What nodes and commands alike say about a standby.

use crate::rest::http_api::format_time;
use crate::wire;

/// Why a standby is neither backed up nor exported.
pub const NO_COPY: &str = "this cluster is a standby, so a copy of it would hold no documents; copy its primary, or \
                           run `borough standby promote` first";

impl wire::Restore {
    /// Whether this restore keeps the collection from serving.
    pub fn closes(&self, collection: u32) -> bool {
        // Ids are given out in ascending order.
        self.collections.binary_search(&collection).is_ok()
            || self.previous.as_ref().is_some_and(|previous| previous.collections.contains(&collection))
    }
}

impl wire::Standby {
    /// Whether it was given up with only a part of its round installed.
    pub fn is_partial(&self) -> bool {
        self.forced.is_some_and(|forced| forced.partial)
    }

    /// How a standby that was given up inside a round may differ from its primary at one cut. Empty for any other.
    pub fn caveats(&self) -> Vec<String> {
        let (Some(forced), Some(round)) = (self.forced, &self.round) else { return Vec::new() };
        let (cut, time, mut lines) = (round.cut, format_time(round.time_ms), Vec::new());
        if forced.abandoned_cut > 0 {
            lines.push(format!(
                "the full load of backup {} was unfinished, so its documents are discarded",
                forced.abandoned_cut
            ));
        }
        if forced.partial && round.full {
            lines.push(format!(
                "backup {cut} was being loaded in full: any document, event or job may be missing or outdated, and any \
                 transaction partial"
            ));
        } else if forced.partial {
            lines.push(format!(
                "backup {cut} is only partly installed: writes from {} to {time} may be missing, and their transactions \
                 partial; all earlier ones are there",
                format_time(self.installed_time_ms)
            ));
            lines.push(format!(
                "collections, indexes and subscriptions are defined as in backup {cut}, so those created in that period \
                 may be empty"
            ));
            if !self.subscriptions.is_empty() {
                lines.push(
                    "events and jobs of that period may be missing, or describe a missing write; those acknowledged \
                     or cancelled in it may be delivered"
                        .to_owned(),
                );
            }
        }
        let write = match self.installed_time_ms {
            0 => "a write".to_owned(),
            time_ms => format!("a write from after {}", format_time(time_ms)),
        };
        lines.push(format!(
            "retrying {write} with its idempotency key may apply it twice, or report success although it is missing"
        ));
        lines
    }
}
