//! Finds the last cut at or before a time, although wrong clocks may have dated some cuts out of order.

use anyhow::{Result, bail};
use borough_proto::rest::http_api::format_time;
use borough_proto::text::age::is_future;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::format::Damage;
use crate::{Chain, Storage};

/// A cut's number and time.
type Dated = Result<(u64, u64), Damage>;

/// Fails if a cut with a wrong or unreadable time may be the one.
pub async fn last_until(
    storage: &Storage,
    chains: &[Chain],
    time_ms: u64,
    now_ms: u64,
) -> Result<Option<u64>> {
    let mut times = Vec::new();
    for chain in chains.iter().filter(|chain| !chain.cuts.is_empty()) {
        let ends = [chain.cuts.start].into_iter().chain(chain.last().filter(|&last| last > chain.cuts.start));
        times.push((chain, read(storage, chain, ends).await?));
    }
    // A chain can have very many cuts, so only the two chains around the time are read whole.
    let reaches = |ends: &[Dated]| ends.iter().flatten().any(|&(_, cut_ms)| cut_ms <= time_ms);
    let near = times.iter().rposition(|(_, ends)| reaches(ends)).unwrap_or(0);
    for (chain, cuts) in times.iter_mut().skip(near).take(2) {
        *cuts = read(storage, chain, chain.cuts.clone()).await?;
    }
    choose(&Vec::from_iter(times.into_iter().flat_map(|(_, cuts)| cuts)), time_ms, now_ms)
}

async fn read(
    storage: &Storage,
    chain: &Chain,
    numbers: impl Iterator<Item = u64> + Send,
) -> Result<Vec<Dated>> {
    let cuts = chain.read(storage, numbers);
    cuts.map(|read| anyhow::Ok(read?.map(|(cut, _)| (cut.number, cut.time_ms)))).try_collect().await
}

/// `cuts` are in the order in which they were taken.
fn choose(cuts: &[Dated], time_ms: u64, now_ms: u64) -> Result<Option<u64>> {
    let found = cuts.iter().rposition(|cut| cut.as_ref().is_ok_and(|&(_, cut_ms)| cut_ms <= time_ms));
    let (until, after) = cuts.split_at(found.map_or(0, |index| index + 1));
    // No cut was taken after one that follows it, or after now.
    let bound_ms = after.iter().flatten().map(|&(_, cut_ms)| cut_ms).fold(now_ms, u64::min);
    if let Some((next, later)) = after.split_first() {
        let (number, cut_ms) = next.clone()?;
        // A shard's time stands still while it is ahead, also when it is no longer ahead by much.
        let stood_still = later.iter().flatten().next().is_some_and(|&(_, later_ms)| later_ms == cut_ms);
        if is_future(cut_ms, bound_ms) || stood_still {
            bail!(
                "backup {number} is dated {} by a wrong clock, so it may have been taken before {}",
                format_time(cut_ms),
                format_time(time_ms)
            );
        }
    }
    let mut earlier = until.iter().flatten().rev();
    let Some(&(chosen, _)) = earlier.next() else { return Ok(None) };
    // If only the chosen cut contradicts an earlier one, either of their clocks may have been the wrong one.
    if let Some((number, cut_ms)) =
        earlier.find(|&&(_, cut_ms)| is_future(cut_ms, time_ms) && !is_future(cut_ms, bound_ms))
    {
        bail!(
            "backup {chosen} is dated earlier than backup {number} of {}, so a clock was wrong",
            format_time(*cut_ms)
        );
    }
    Ok(Some(chosen))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_with_a_wrong_time_is_never_skipped_or_chosen_silently() {
        // The hours of cuts 1, 2 and so on, the wanted hour, and the cut or the one that a refusal names. It is hour 100.
        let cases: [(&[u64], u64, Result<u64, u64>); 12] = [
            (&[1, 2, 3], 2, Ok(2)),
            (&[1, 900], 100, Err(2)),
            (&[900], 100, Err(1)),
            (&[1, 2, 900], 1, Ok(1)),
            (&[1, 900, 901, 902, 5, 6], 100, Ok(6)),
            (&[1, 900, 901, 902, 5, 6], 5, Ok(5)),
            (&[1, 900, 901, 902, 5, 6], 4, Err(2)),
            // The wrong time has passed by now.
            (&[1, 50, 3, 4], 2, Err(2)),
            (&[1, 50, 3, 4], 3, Ok(3)),
            (&[1, 50, 50, 51], 20, Err(2)),
            // A clock was behind.
            (&[10, 20, 1, 2, 30], 15, Err(4)),
            (&[10, 20, 1, 2, 30], 30, Ok(5)),
        ];
        const HOUR: u64 = 3_600_000;
        for (hours, wanted, expected) in cases {
            let cuts = Vec::from_iter((1..).zip(hours).map(|(number, hour)| Ok((number, hour * HOUR))));
            match (choose(&cuts, wanted * HOUR, 100 * HOUR), expected) {
                (Ok(found), Ok(cut)) => assert_eq!(found, Some(cut), "{hours:?} at {wanted}"),
                (Err(error), Err(cut)) => {
                    assert!(error.to_string().starts_with(&format!("backup {cut} ")), "{error}")
                }
                (result, _) => panic!("{hours:?} at {wanted}: {result:?}"),
            }
        }
    }

    #[test]
    fn a_damaged_cut_matters_only_if_it_may_be_the_one() {
        let cuts = [Ok((1, 10)), Ok((2, 20)), Err(Damage::missing("3")), Ok((4, 40))];
        assert_eq!([10, 40].map(|time_ms| choose(&cuts, time_ms, 50).unwrap()), [Some(1), Some(4)]);
        assert!(choose(&cuts, 30, 50).is_err());
    }
}
