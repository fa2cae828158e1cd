//! A standby that is behind its primary, or whose promotion is unfinished.

use borough_proto::health::conditions::{Condition, Kind, text};
use borough_proto::rest::http_api::StandbyInfo;

use super::Facts;

const PROMOTE: &str = "if `borough standby promote` has stopped, run it again";
const LOAD: &str = "keep `borough standby run` running until it has installed a backup";
const FOLLOW: &str = "check that `borough standby run` and the primary's `borough backup run` work; `borough standby \
                      status` shows which is behind; if backups are rare, raise standby-lag-max";

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let Some(standby) = StandbyInfo::of(facts.map, facts.now_ms) else { return Vec::new() };
    if standby.state == "promoting" {
        let message = "the standby's promotion has not finished, so it neither follows the primary nor serves documents";
        return vec![Kind::PROMOTION_UNFINISHED.error("cluster", message, PROMOTE)];
    }
    // A standby's cut is a backup too.
    let limits = [facts.config.standby_lag_max, facts.config.backup_age_max];
    let [lag_max, age_max] = limits.map(|limit| limit.as_secs_f64());
    let (message, remedy) = match standby.lag_seconds {
        _ if facts.config.standby_lag_max.is_zero() => return Vec::new(),
        None if standby.state == "loading" => {
            ("the standby has not finished its full load, so it holds no complete backup".to_owned(), LOAD)
        }
        None => (
            "the standby's last complete backup is dated in the future, so its lag is unknown".to_owned(),
            FOLLOW,
        ),
        Some(lag) if lag > lag_max || (age_max > 0.0 && lag > age_max) => {
            let lag = text::duration(lag as u64);
            (
                format!(
                    "the standby's last complete backup is {lag} old, so a failover may lose the writes since"
                ),
                FOLLOW,
            )
        }
        Some(_) => return Vec::new(),
    };
    vec![Kind::STANDBY_BEHIND.warning("cluster", message, remedy)]
}
