//! The restores in place that have not brought everything back.

use borough_proto::cluster::format::Feature;
use borough_proto::wire;
use borough_proto::wire::in_place_restore::State;

/// Beyond this, the oldest record goes, and one of a restore that has ended goes first (I8).
const COUNT_MAX: usize = 64;
const BYTES_MAX: usize = 16 << 10;

pub(super) fn record(
    catalog: &mut wire::Catalog,
    restore: wire::InPlaceRestore,
    stamp_ms: u64,
) -> Result<(), String> {
    if !catalog.map.as_ref().is_some_and(|map| map.has(Feature::RecordedRestores)) {
        return Ok(());
    }
    if restore.name.len() + restore.request.len() + restore.command.len() > BYTES_MAX {
        return Err(format!("the command is longer than {BYTES_MAX} bytes"));
    }
    let all = &mut catalog.in_place_restores;
    all.retain(|known| known.name != restore.name);
    if restore.state() != State::Complete {
        if all.len() >= COUNT_MAX {
            let oldest = all.iter().position(|known| known.state() == State::Incomplete).unwrap_or(0);
            all.remove(oldest);
        }
        all.push(wire::InPlaceRestore { stamp_ms, ..restore });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use borough_proto::wire::backup_change::Action;
    use borough_proto::wire::catalog_command::Change;

    use super::*;

    fn apply(catalog: &mut wire::Catalog, name: &str, state: State) -> String {
        let restore =
            wire::InPlaceRestore { name: name.to_owned(), state: state.into(), ..Default::default() };
        let action = Some(Action::RecordInPlace(restore));
        let change = Some(Change::Backup(wire::BackupChange { action, ..Default::default() }));
        crate::catalog::apply(catalog, wire::CatalogCommand { change }).refused
    }

    #[test]
    fn a_stopped_restore_stays_recorded_until_it_is_complete() {
        let at = |format| wire::Catalog {
            map: Some(wire::ClusterMap { format, ..Default::default() }),
            ..Default::default()
        };
        let has = |catalog: &wire::Catalog| catalog.in_place_restores.iter().any(|one| one.name == "stopped");
        let (older, catalog) =
            (&mut at(Feature::RecordedRestores.format_before()), &mut at(Feature::RecordedRestores.format()));
        assert!(apply(older, "stopped", State::Begun).is_empty() && !has(older));
        apply(catalog, "stopped", State::Begun);
        for number in 0..COUNT_MAX {
            apply(catalog, &number.to_string(), State::Incomplete);
        }
        assert!(has(catalog) && catalog.in_place_restores.len() == COUNT_MAX);
        assert!(apply(catalog, &"x".repeat(BYTES_MAX + 1), State::Begun).contains("longer"));
        apply(catalog, "stopped", State::Complete);
        assert!(!has(catalog));
    }
}
