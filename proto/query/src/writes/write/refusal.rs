//! The problem of a write that an index, a reference, a rule, a counter or a lock has refused.

use borough_proto::limits::{
    ARRAY_ELEMENTS_MAX, CASCADE_BYTES_MAX, CASCADE_DEPTH_MAX, CASCADE_DOCUMENTS_MAX, INDEX_VALUE_BYTES_MAX,
    NUMBER_DIGITS_MAX,
};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::FieldType;
use borough_proto::wire::op_reply::ReferenceRefusal;
use borough_proto::wire::{self, OpStatus};
use borough_proto::{ClusterMap, CollectionId};

use crate::index::definition::doubt_of;
use crate::language::path;
use crate::writes::hint::{explain_hint, misread_advice};

pub(super) const TARGETS_CANNOT_EXPIRE: &str =
    "these documents cannot have a TTL, because they are the targets of an enforced reference";

pub(super) const DELETE_IN_STEPS: &str =
    "delete the document in steps, with :deleteInSteps or `borough delete --in-steps`";

fn of_status(reply: &wire::OpReply, map: &ClusterMap, added: &[wire::AddField]) -> Option<Problem> {
    match reply.status() {
        OpStatus::Blocked => {
            Some(Problem::new(ProblemType::Contended, "the document stayed locked until the deadline"))
        }
        OpStatus::BadValue if !reply.rule.is_empty() => {
            // Without the condition, which only administrators may read.
            let detail = format!("the document that the write would store fails the rule {}", reply.rule);
            let mut problem = Problem::new(ProblemType::RuleViolation, detail);
            problem.rule = Some(reply.rule.clone());
            Some(problem)
        }
        OpStatus::BadValue
            if let Some(hint) = reply.hint.as_deref()
                && hint.code() == wire::hint::Code::UnreadableTime =>
        {
            Some(Problem::new(ProblemType::BadRequest, explain_hint(hint)?).at(hint.arguments.last()?))
        }
        OpStatus::Taken | OpStatus::BadValue => {
            Some(of_reference(reply, map).unwrap_or_else(|| of_index(reply, map)))
        }
        OpStatus::OutOfBounds | OpStatus::NotANumber => {
            Some(of_counter(reply, added.get(reply.field as usize)?))
        }
        OpStatus::NotAnArray => {
            let path = &added.get(reply.field as usize)?.path;
            Some(Problem::new(ProblemType::NotAnArray, format!("{path:?} is not an array")).at(path))
        }
        OpStatus::NoSuchPlace if !reply.misread.is_empty() => {
            let path = &added.get(reply.field as usize)?.path;
            Some(Problem::new(ProblemType::InvalidMerge, "the path lacks its leading dot").at(path))
        }
        OpStatus::NoSuchPlace => {
            let path = &added.get(reply.field as usize)?.path;
            let detail = format!(
                "{path:?} cannot be changed: a parent has another type, or an array has no element at that position"
            );
            Some(Problem::new(ProblemType::InvalidMerge, detail).at(path))
        }
        _ => None,
    }
}

/// Explains a refusal caused by an index, a rule, a counter or a lock. `added` has the operation's [`crate::writes::add::fields`].
pub fn refusal_of(reply: &wire::OpReply, map: &ClusterMap, added: &[wire::AddField]) -> Option<Problem> {
    let problem = of_status(reply, map, added)?;
    let advice = match reply.status() {
        _ if !reply.misread.is_empty() => misread_advice(reply),
        OpStatus::NotANumber | OpStatus::NotAnArray | OpStatus::NoSuchPlace => {
            problem.field.as_deref().and_then(path::guess)
        }
        _ => None,
    };
    Some(with_culprit(advice.iter().fold(problem, |problem, advice| problem.and(advice)), reply, map))
}

/// Names the document that has caused the refusal, if the reply does.
pub(super) fn with_culprit(problem: Problem, reply: &wire::OpReply, map: &ClusterMap) -> Problem {
    let Some(key) = reply.culprit.as_deref().filter(|_| !reply.over_budget) else { return problem };
    let Some(info) = map.collection_by_id(CollectionId(key.collection)) else { return problem };
    let sort = key.sort.as_ref().map(|sort| format!("/{sort}")).unwrap_or_default();
    let name = format!("{}/{}{sort}", info.name, key.id);
    let mut collections = vec![info.name.as_str()];
    let clause = match reply.reference_refusal() {
        ReferenceRefusal::MissingTarget => {
            // After a patch, the key can come from the stored document.
            let Some(reference) = map.index(reply.index) else { return problem };
            collections.push(reference.collection_name(map.wire()));
            format!("{name:?} is missing or has a TTL")
        }
        ReferenceRefusal::StillReferenced => format!("one of them is {name:?}"),
        ReferenceRefusal::CascadeTooDeep | ReferenceRefusal::CascadeTooLarge => {
            format!("first delete {name:?} in steps")
        }
        _ => format!("the deletion would unset a reference in {name:?}"),
    };
    problem.citing(&collections, &key.id, &clause)
}

fn of_reference(reply: &wire::OpReply, map: &ClusterMap) -> Option<Problem> {
    let name_of = |id| map.collection_by_id(CollectionId(id)).map(|info| info.name.as_str());
    let known = map.index(reply.index);
    let source = known.and_then(|info| name_of(info.collection)).unwrap_or("its collection");
    let target = known.and_then(|info| name_of(info.reference.as_ref()?.target)).unwrap_or("its target");
    let field = known.map(|info| info.reference_path().to_owned());
    let subject = known.map_or_else(
        || "a reference that was just created or deleted".to_owned(),
        |info| format!("reference {} of {source}", info.name),
    );
    let too_many =
        format!("the deletion would change too many documents in other collections; {DELETE_IN_STEPS}");
    let (mut problem, field, instead) = match reply.reference_refusal() {
        ReferenceRefusal::Unspecified => return None,
        ReferenceRefusal::MissingTarget => {
            let detail = format!(
                "{subject}: the document must name a document in {target} that exists and has no TTL"
            );
            let instead =
                "the document must name a document in another collection that exists and has no TTL";
            (Problem::new(ProblemType::MissingReference, detail), field, instead)
        }
        ReferenceRefusal::StillReferenced => {
            let action = known.and_then(|info| info.reference).map(|reference| reference.on_delete());
            let shared = if action == Some(wire::reference::OnDelete::Cascade) {
                ". A cascade deletes no document that has other targets; to remove only the key, set onDelete to \"unset\""
            } else {
                ""
            };
            let detail = format!(
                "{subject}: documents still refer to a document in {target} that would be deleted; \
                 change or delete them first{shared}"
            );
            let instead = "documents in another collection still refer to a document that would be deleted";
            (Problem::new(ProblemType::StillReferenced, detail), None, instead)
        }
        ReferenceRefusal::CascadeTooLarge => {
            let detail = format!(
                "{subject}: the deletion would change more than {CASCADE_DOCUMENTS_MAX} documents or \
                 {CASCADE_BYTES_MAX} bytes; {DELETE_IN_STEPS}"
            );
            let instead = too_many.as_str();
            (Problem::new(ProblemType::CascadeTooLarge, detail).over(CASCADE_DOCUMENTS_MAX), None, instead)
        }
        ReferenceRefusal::CascadeTooDeep => {
            let detail = format!(
                "{subject}: the cascade has a chain of more than {CASCADE_DEPTH_MAX} documents, or links that can \
                 neither be cut nor fit into one step"
            );
            let instead = "the cascade has too long a chain or cycle";
            (Problem::new(ProblemType::CascadeTooLarge, detail).over(CASCADE_DEPTH_MAX), None, instead)
        }
        ReferenceRefusal::TargetTtl => {
            let detail = format!("{subject} is enforced, so documents in {target} cannot have a TTL");
            (Problem::new(ProblemType::BadParameter, detail), Some("ttl".to_owned()), TARGETS_CANNOT_EXPIRE)
        }
        ReferenceRefusal::HiddenKeys => {
            let instead = "the reference cannot see the document's keys; its path needs [] exactly where the document \
                           has an array of objects, as in .lines[].product";
            (Problem::new(ProblemType::IndexValue, format!("{subject}: {instead}")), field, instead)
        }
        ReferenceRefusal::TooManyKeys => {
            let detail = format!("{subject}: an array can have at most {ARRAY_ELEMENTS_MAX} distinct keys");
            let instead = "the array of a reference has too many distinct keys";
            (Problem::new(ProblemType::IndexValue, detail).over(ARRAY_ELEMENTS_MAX), field, instead)
        }
    };
    problem.field = field;
    Some(problem.naming(&[source, target], instead))
}

/// Never mentions the value or its owner, which the caller may have no right to see.
fn of_index(reply: &wire::OpReply, map: &ClusterMap) -> Problem {
    let taken = reply.status() == OpStatus::Taken;
    let kind = if taken { ProblemType::UniqueViolation } else { ProblemType::IndexValue };
    let known =
        map.index(reply.index).and_then(|index| Some((index, index.fields.get(reply.field as usize)?)));
    let Some((index, field)) = known else {
        return Problem::new(kind, "the document violates an index that is being created or was deleted");
    };
    let (size, limit) = match field.kind() {
        wire::FieldKind::Number => (format!(" of at most {NUMBER_DIGITS_MAX} digits"), NUMBER_DIGITS_MAX),
        wire::FieldKind::Timestamp => {
            (r#" such as "2026-03-01T09:00:00Z""#.to_owned(), INDEX_VALUE_BYTES_MAX)
        }
        wire::FieldKind::String | wire::FieldKind::Boolean | wire::FieldKind::Words => {
            (String::new(), INDEX_VALUE_BYTES_MAX)
        }
    };
    let rule = if taken {
        let paths: Vec<_> = index.fields.iter().map(|field| format!("{:?}", field.path)).collect();
        format!("{} must be unique; another document has this value", paths.join(" together with "))
    } else if field.array {
        let (path, expected, elements) = (&field.path, FieldType::from(field.kind()), index.elements_max());
        format!(
            "{path:?} must be null or an array of at most {elements} distinct {expected}s{size}, \
             and the indexed values must fit in {INDEX_VALUE_BYTES_MAX} bytes for each"
        )
    } else {
        let (path, expected) = (&field.path, FieldType::from(field.kind()));
        format!(
            "{path:?} must be null or a {expected}{size}, and the indexed values must fit in {INDEX_VALUE_BYTES_MAX} bytes"
        )
    };
    let through_array = || {
        let (parent, rest) = field.path.split_once('.').filter(|_| index.unique && index.checks_paths())?;
        let advice = format!("to reach into an array, the index needs a path such as .{parent}[].{rest}");
        (!parent.is_empty()).then_some(advice)
    };
    let doubt = doubt_of(index).or_else(through_array).filter(|_| !taken && index.defined_in > 0);
    let doubt = doubt.map(|doubt| format!("; {doubt}")).unwrap_or_default();
    let mut problem = Problem::new(kind, format!("index {}: {rule}{doubt}", index.name));
    problem.index = Some(index.name.clone());
    problem.field = Some(field.path.clone());
    problem.limit = (!taken).then_some(if field.array { index.elements_max() } else { limit } as u64);
    problem
}

fn of_counter(reply: &wire::OpReply, field: &wire::AddField) -> Problem {
    let wire::AddField { path, amount, at_least, at_most } = field;
    let mut problem = if reply.status() == OpStatus::OutOfBounds {
        let below = at_least.iter().map(|bound| format!("below {bound}"));
        let sides: Vec<_> = below.chain(at_most.iter().map(|bound| format!("above {bound}"))).collect();
        let detail = format!("adding {amount} would leave {path:?} {}", sides.join(" or "));
        Problem::new(ProblemType::OutOfBounds, detail)
    } else {
        let detail = format!("{path:?} is not a number, or the sum has more than {NUMBER_DIGITS_MAX} digits");
        Problem::new(ProblemType::NotANumber, detail)
    };
    problem.field = Some(path.clone());
    problem
}
