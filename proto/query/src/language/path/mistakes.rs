//! Recognises plain paths that were meant as something else, such as `items[0].qty`, `a->>'b'` or `price * qty`.
//!
//! Any of them can also be a member's name, so a document decides. Apply calls [`misread`], [`respelled`],
//! [`through_array`] and [`has_columns`], whose results are therefore part of data format 5. The advice is not, and may
//! be reworded.

use borough_proto::wire::Hint;

use super::{Found, Lookup, Step, canonical, dotted, has_each, is_extended, parsable, steps};

/// A longer path or expression is compared with the document only this far, which bounds the work.
const PARTS_MAX: usize = 6;
/// Only the first names of an object are searched for a similar one.
const NAMES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;
const TYPO_BYTES_MIN: usize = 5;
const NO_EXPRESSIONS: &str = "Borough computes no expressions, so name one field, such as address.city, and store \
     a computed value in a field of its own";
const FROM_END: &str = "no position counts from the end, so store the last element in a field of its own";
const FUNCTIONS: [&str; 9] =
    ["abs", "cast", "coalesce", "greatest", "ifnull", "least", "nullif", "nvl", "round"];

/// What a path was probably meant as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Meant {
    Path(String),
    /// This field, and a direction.
    Order(String),
    /// These fields of an index, and whether it should ignore case.
    Fields(Vec<String>, bool),
    Expression,
}

impl Meant {
    fn of(steps: &[Step<'_>]) -> Self {
        Self::Path(spelling(steps))
    }

    fn advice(&self) -> String {
        match self {
            Self::Path(path) if has_each(path) => format!(
                "write {path}, which is an array: a condition finds an element with {path}:VALUE, an index needs \
                 \"array\": true, and an order, a sum or an update needs a position, as in {}",
                path.replace("[]", "[0]")
            ),
            Self::Path(path) => format!("write it as in {}", parsable(path)),
            Self::Order(field) => format!(
                "name only {}, and give the direction apart from it: without quotes in orderBy, or with a \
                 client's own option, such as desc()",
                parsable(field)
            ),
            Self::Fields(fields, ignores_case) => format!(
                "index {}{}",
                fields.iter().map(|field| format!("the field {field}")).collect::<Vec<_>>().join(" and "),
                if *ignores_case { ", with \"ignoreCase\": true in place of the function" } else { "" }
            ),
            Self::Expression => NO_EXPRESSIONS.to_owned(),
        }
    }

    /// Shows both spellings of `path`.
    pub fn explain(&self, path: &str) -> String {
        let is_from_end = matches!(self, Self::Path(_)) && (path.contains("[-") || path.ends_with(".-1"));
        let advice = if is_from_end { FROM_END.to_owned() } else { self.advice() };
        let literal = dotted(&steps(path));
        format!(
            "{path:?} is taken as plain member names; {advice}. If you do mean those names, write {literal}"
        )
    }
}

fn spelling(steps: &[Step<'_>]) -> String {
    canonical(&dotted(steps)).into_owned()
}

/// Whether `path` has more than names of letters and digits, joined by dots, or is another database's name for `id`
/// or a column.
pub fn is_unusual(path: &str) -> bool {
    !is_extended(path) && (is_foreign_id(path) || is_column_number(path) || has_marks(path))
}

/// Whether `path` has more than letters, digits, underscores and dots.
pub(crate) fn has_marks(path: &str) -> bool {
    !path.chars().all(is_in_word)
}

fn is_in_word(next: char) -> bool {
    next.is_alphanumeric() || matches!(next, '_' | '.')
}

fn is_foreign_id(path: &str) -> bool {
    matches!(path, "_id" | "__name__")
}

/// As in `ORDER BY 1`.
fn is_column_number(path: &str) -> bool {
    matches!(path.as_bytes(), [b'1'..=b'9'])
}

/// The field of `total desc`.
fn ordered_field(path: &str) -> Option<&str> {
    let (field, direction) = path.rsplit_once(' ')?;
    ["asc", "desc"].iter().any(|known| direction.eq_ignore_ascii_case(known)).then_some(field)
}

/// The part of `name` before a subscript, and the first character of the JSON that it would reach into.
fn subscripted(name: &str) -> Option<(&str, char)> {
    let (parent, inside) = name.split_once('[').filter(|(parent, _)| !parent.is_empty())?;
    let is_position =
        inside.trim_start_matches(|next| matches!(next, '0'..='9' | '*' | '-')).starts_with(']');
    if is_position { Some((parent, '[')) } else { inside.starts_with(['"', '\'']).then_some((parent, '{')) }
}

/// Whether `path` looks as if it lacks its leading dot, like `items[0].qty`.
pub fn has_subscript(path: &str) -> bool {
    !is_extended(path) && path.contains('[') && path.split('.').any(|name| subscripted(name).is_some())
}

/// The hint for a path with a subscript, if the document has the array or object before that and no member of the whole
/// name.
pub fn misread(document: &Lookup<'_, '_>, path: &str) -> Option<Hint> {
    if !has_subscript(path) {
        return None;
    }
    let own = steps(path);
    let (found, missing) = own.split_at_checked(document.reach(path, &own)?.taken)?;
    let Some(Step::Member(name)) = missing.first() else { return None };
    let (parent, bracket) = subscripted(name)?;
    let container = first(document, &[found, &[Step::Member(parent.into())]].concat())?;
    container.starts_with(bracket).then(|| Hint::misread_path(path, spelling(&fitted(document, path))))
}

/// The path at which the document has a value, if it has one where another database would look for `path`.
pub(crate) fn respelled(document: &Lookup<'_, '_>, path: &str) -> Option<Meant> {
    if is_extended(path) {
        return None;
    }
    let meant = fitted(document, path);
    let has_value = || meant == [Step::Member("id".into())] || first(document, &meant).is_some();
    (meant != steps(path) && has_value()).then(|| Meant::of(&meant))
}

/// What a plain path such as `items.qty` was meant as, if it ends at an array that has such a value, and whether its
/// next name is a position.
pub(crate) fn through_array(document: &Lookup<'_, '_>, path: &str) -> Option<(String, bool)> {
    let own = steps(path);
    let reached = document.reach(path, &own).filter(|reached| reached.json.starts_with('['))?;
    let Step::Member(name) = own.get(reached.taken)? else { return None };
    let Meant::Path(meant) = respelled(document, path)? else { return None };
    Some((meant, name.parse::<u32>().is_ok()))
}

/// The fields inside an index field that is written as in SQL, such as `lower(email)`, `$.email` or `org,email`, and
/// what it was meant as.
fn columns(path: &str) -> Option<(Vec<&str>, Meant)> {
    const MARKS: [char; 3] = ['(', ')', ','];
    if is_extended(path) || !(path.contains(MARKS) || path.starts_with("$.") || path.contains("->")) {
        return None;
    }
    let (mut names, mut ignores_case, mut computes) = (Vec::new(), false, false);
    for part in path.split_inclusive(MARKS) {
        let name = part.trim_end_matches(MARKS).trim();
        match (part.ends_with('('), name.to_ascii_lowercase().as_str()) {
            (_, "") => {}
            (true, "lower" | "upper") => ignores_case = true,
            (true, "trim" | "unaccent" | "md5" | "date") => computes = true,
            // Such as `weight(kg)`.
            (true, _) => return None,
            (false, _) => names.push(name),
        }
    }
    let field = |name: &&str| {
        let steps = foreign_steps(name);
        matches!(steps.first(), Some(Step::Member(_))).then(|| spelling(&steps))
    };
    let fields: Vec<_> = names.iter().map(field).collect::<Option<_>>()?;
    let meant = if computes { Meant::Expression } else { Meant::Fields(fields, ignores_case) };
    (!names.is_empty()).then_some((names, meant))
}

/// Whether the document has nothing of an index field such as `lower(email)`, but has the fields inside it.
pub(crate) fn has_columns(document: &Lookup<'_, '_>, path: &str) -> bool {
    columns(path).is_some_and(|(names, _)| {
        document.reach(path, &steps(path)).is_some_and(|reached| reached.taken == 0)
            && names.iter().take(PARTS_MAX).all(|name| first(document, &fitted(document, name)).is_some())
    })
}

/// Explains an index field that looks mistaken without any document.
pub fn doubt_field(path: &str) -> Option<String> {
    if has_subscript(path) { guess(path) } else { columns(path).map(|(_, meant)| meant.explain(path)) }
}

/// What the document suggests for a path at which it has `found` no value. Other documents may still have one.
pub(crate) fn suspect(document: &Lookup<'_, '_>, path: &str, found: Found<'_>) -> Option<Meant> {
    if (found == Found::NoObject || is_unusual(path))
        && let Some(meant) = respelled(document, path)
    {
        return Some(meant);
    }
    if path.contains('.') && memchr::memmem::find(document.body(), path.as_bytes()).is_some() {
        let whole = [Step::Member(path.into())];
        if first(document, &whole).is_some() {
            return Some(Meant::of(&whole));
        }
    }
    if let Some(field) = ordered_field(path).filter(|field| first(document, &steps(field)).is_some()) {
        return Some(Meant::Order(field.to_owned()));
    }
    // Such as `tags.length`, `at.year` or `total.$gt`.
    let last = path.rsplit('.').next().unwrap_or_default();
    let is_property = found == Found::NoObject
        && (last.starts_with('$') || ["length", "year", "month", "day"].contains(&last));
    (is_property || (is_unusual(path) && is_expression(document, path))).then_some(Meant::Expression)
}

/// The field that the document has in place of `Status`, `created_at`, `$status`, `o.status` or `addr/city`.
/// `is_qualified` says that the path starts with the name of the collection.
pub(crate) fn similar(document: &Lookup<'_, '_>, path: &str, is_qualified: bool) -> Option<Meant> {
    let joined = path.trim_start_matches(['$', '/']).replace('/', ".");
    // A longer name is more likely an optional object, as in `author.name`.
    let is_alias = |name: &str| {
        (is_qualified || name.len() <= 2 || matches!(name, "doc" | "data"))
            && !document.names(&[]).take(NAMES_MAX).any(|own| own == name)
    };
    let without_alias = joined.split_once('.').filter(|(name, _)| is_alias(name)).map(|(_, rest)| rest);
    let meant = recased(document, &joined).or_else(|| recased(document, without_alias?))?;
    (meant != steps(path)).then(|| Meant::of(&meant))
}

/// Whether two names differ at most in letter case and in what separates their words.
pub(crate) fn is_alike(one: &str, other: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = char> {
        name.chars().filter(|next| !matches!(next, '_' | '-' | ' ')).flat_map(char::to_uppercase)
    }
    // `-price` is meant as an order.
    one.starts_with('-') == other.starts_with('-') && letters(one).eq(letters(other))
}

/// The field that the document has in place of `stauts`, `staus` or `statuss`.
pub(crate) fn mistyped(document: &Lookup<'_, '_>, path: &str) -> Option<Meant> {
    let meant = resembling(document, path, |own, name| own == name || is_typo(own, name))?;
    (meant != steps(path)).then(|| Meant::of(&meant))
}

/// Whether one letter is missing, added, wrong or swapped with the next. Short or numbered names often differ so by design.
fn is_typo(one: &str, other: &str) -> bool {
    let (mut one, mut other) = (one.as_bytes(), other.as_bytes());
    if one.len().max(other.len()) < TYPO_BYTES_MIN {
        return false;
    }
    while let ([left, lefts @ ..], [right, rights @ ..]) = (one, other)
        && left == right
    {
        (one, other) = (lefts, rights);
    }
    while let ([lefts @ .., left], [rights @ .., right]) = (one, other)
        && left == right
    {
        (one, other) = (lefts, rights);
    }
    let is_swap = one.len() == 2 && one.iter().eq(other.iter().rev());
    (is_swap || one.len().max(other.len()) == 1) && one.iter().chain(other).all(u8::is_ascii_lowercase)
}

fn recased(document: &Lookup<'_, '_>, path: &str) -> Option<Vec<Step<'static>>> {
    resembling(document, path, is_alike)
}

/// The steps to a member of the document whose names are like those of `path`.
fn resembling(
    document: &Lookup<'_, '_>,
    path: &str,
    is_alike: fn(&str, &str) -> bool,
) -> Option<Vec<Step<'static>>> {
    let mut found: Vec<Step<'static>> = Vec::new();
    for name in path.splitn(PARTS_MAX, '.') {
        let alike = document.names(&found).take(NAMES_MAX).filter(|own| is_alike(own, name));
        let own =
            alike.min_by_key(|own| *own != name).or_else(|| path.eq_ignore_ascii_case("id").then_some("id"));
        let own = own?.to_owned();
        found.push(Step::Member(own.into()));
    }
    Some(found)
}

/// Explains a comparison of the object at `path` with a value. `None` if it is empty.
pub(crate) fn explain_object(document: &Lookup<'_, '_>, path: &str) -> Option<String> {
    let parent = steps(path);
    let inside = |name: &str| {
        let own = [parent.as_slice(), &[Step::Member(name.into())]].concat();
        format!("{} = VALUE", parsable(&spelling(&own)))
    };
    let names = document.names(&parent).take(PARTS_MAX).filter(|name| name.len() <= NAME_BYTES_MAX);
    let all: Vec<_> = names.map(inside).collect();
    (!all.is_empty()).then(|| {
        format!(
            "{path:?} is an object, which equals no value; compare a field inside it, as in {}",
            all.join(" or ")
        )
    })
}

/// What else it suggests for the path of a sum, which is often an expression over fields that may be missing.
pub(crate) fn in_sum(document: &Lookup<'_, '_>, path: &str) -> Option<Meant> {
    let is_field = |word: &str| !word.is_empty() && first(document, &steps(word)).is_some();
    let function = path.split_once('(').map_or("", |(name, _)| name.trim_end());
    let is_call = FUNCTIONS.iter().any(|known| function.eq_ignore_ascii_case(known));
    let mut operands = path.split(|next| !is_in_word(next)).take(PARTS_MAX);
    (is_call || (path.contains(['+', '-', '/']) && operands.any(is_field))).then_some(Meant::Expression)
}

/// The same as [`suspect`] without a document, for a request that is refused anyway or a definition that needs a second look.
pub fn guess(path: &str) -> Option<String> {
    if is_extended(path) {
        return None;
    }
    let meant = foreign_steps(path);
    if meant != steps(path) && matches!(meant.first(), Some(Step::Member(_))) {
        return Some(Meant::of(&meant).explain(path));
    }
    let meant = ordered_field(path).map(|field| Meant::Order(field.to_owned()));
    meant.or_else(|| has_clear_operator(path).then_some(Meant::Expression)).map(|meant| meant.explain(path))
}

/// Advice for a filter or an order whose parser has stopped before `rest`.
pub(crate) fn syntax_advice(text: &str, rest: &str) -> Option<String> {
    let joined = text.replace(" ->", "->").replace("->> ", "->>").replace("-> ", "->");
    let mut words = joined.split(|next: char| next.is_whitespace() || "=<!,()".contains(next));
    let is_foreign = |word: &&str| {
        word.starts_with(|next: char| next.is_alphabetic() || matches!(next, '_' | '$'))
            && ["->", "['", "[\""].iter().any(|mark| word.contains(mark))
    };
    if let Some(word) = words.find(is_foreign) {
        let path = word.split_once("::").map_or(word, |(path, _)| path);
        return Some(Meant::of(&foreign_steps(path)).advice());
    }
    let is_call = rest.starts_with('(') && text.strip_suffix(rest)?.ends_with(is_in_word);
    let has_operator = ["* ", "/ ", "+ ", "- ", "% ", "||"].iter().any(|operator| rest.starts_with(operator));
    (is_call || has_operator).then(|| NO_EXPRESSIONS.to_owned())
}

/// Reads `path` as JavaScript, JSONPath, PostgreSQL or MongoDB would.
fn foreign_steps(path: &str) -> Vec<Step<'_>> {
    let after_root = path.strip_prefix('$').filter(|rest| rest.starts_with(['.', '[']));
    let mut rest = if is_foreign_id(path) { "id" } else { after_root.unwrap_or(path) };
    let mut steps = Vec::new();
    while !rest.is_empty() {
        if let Some(later) = ["->>", "->", ".", "]", " "].iter().find_map(|mark| rest.strip_prefix(mark)) {
            rest = later;
            continue;
        }
        rest = rest.strip_prefix("$[").or_else(|| rest.strip_prefix('[')).unwrap_or(rest);
        if let Some(quote) = rest.chars().next().filter(|next| "\"'`".contains(*next)) {
            let inside = rest.strip_prefix(quote).unwrap_or_default();
            let (name, later) = inside.split_once(quote).unwrap_or((inside, ""));
            steps.push(Step::Member(name.into()));
            rest = later;
            continue;
        }
        let end = rest.find(['.', '[', ']']).into_iter().chain(rest.find("->")).min();
        let (name, later) = rest.split_at(end.unwrap_or(rest.len()));
        steps.push(match name.trim() {
            "" | "*" | "$" => Step::Each,
            // No position counts from the end, but an array that has a last element has a first.
            "-1" => Step::Position(0),
            name => name.parse().map_or(Step::Member(name.into()), Step::Position),
        });
        rest = later;
    }
    steps
}

/// [`foreign_steps`], with `[]` where the document has an array, and a name where it has an object.
fn fitted<'p>(document: &Lookup<'_, '_>, path: &'p str) -> Vec<Step<'p>> {
    let (mut steps, mut parent) = (Vec::new(), Some("{"));
    for step in foreign_steps(path) {
        match (step, parent.and_then(|json| json.chars().next())) {
            (step @ Step::Member(_), Some('[')) => steps.extend([Step::Each, step]),
            (Step::Position(name), Some('{')) => steps.push(Step::Member(name.to_string().into())),
            (step, _) => steps.push(step),
        }
        parent = parent.filter(|_| steps.len() < PARTS_MAX).and_then(|_| first(document, &steps));
    }
    steps
}

/// The first value other than null that `steps` lead to.
fn first<'a>(document: &Lookup<'a, '_>, steps: &[Step<'_>]) -> Option<&'a str> {
    let path = dotted(steps);
    let found = document.find_all(&[&path]).pop()?;
    let Found::Value(json) = found else { return None };
    if !steps.contains(&Step::Each) {
        return Some(json);
    }
    let mut element = None;
    document.elements(&path, found, |json| element.replace(json).is_some());
    element
}

fn has_clear_operator(path: &str) -> bool {
    ["*", "->", "||", "()", "(1)", " + ", " - ", " / ", " % "].iter().any(|operator| path.contains(operator))
}

/// Names such as `unit-price`, `km/h` and `weight(kg)` are common, so their parts must be fields of the document.
fn is_expression(document: &Lookup<'_, '_>, path: &str) -> bool {
    let words = |text: &str| -> Vec<String> {
        let all = text.split(|next| !is_in_word(next)).filter(|word| !word.is_empty());
        all.take(PARTS_MAX).map(str::to_owned).collect()
    };
    let is_field = |word: &String| first(document, &steps(word)).is_some();
    if has_clear_operator(path) || is_column_number(path) {
        // The names inside an object, as in `searches.a * b`, are often users' text.
        let parent = path.split_once('.').and_then(|(name, _)| first(document, &[Step::Member(name.into())]));
        return parent.is_none_or(|json| !json.starts_with('{')) || words(path).iter().any(is_field);
    }
    if let Some((_, arguments)) = path.split_once('(').filter(|(name, _)| name.ends_with(is_in_word)) {
        return words(arguments).iter().any(|word| word == "id" || is_field(word));
    }
    let lower = path.to_ascii_lowercase();
    if lower.contains("::") || lower.contains(" as ") || lower.starts_with("distinct ") {
        return words(path).iter().any(is_field);
    }
    let mut operands = words(path);
    // `line-2` is more likely a name.
    operands.retain(|word| path.contains('-') || !word.starts_with(|next: char| next.is_ascii_digit()));
    path.contains(['+', '-', '/', '%', ',']) && !operands.is_empty() && operands.iter().all(is_field)
}

#[cfg(test)]
mod tests {
    use borough_proto::data::work::Work;
    use proptest::prelude::*;

    use super::super::find;
    use super::*;
    use crate::Expression;
    use crate::writes::hint::explain_hint;

    const ORDER: &[u8] =
        br#"{"items":[{"qty":1},{"sku":"a"}], "a":{"b":1}, "price":2, "cost":1, "at":"2026-03-01",
        "x.y":1, "hits":{"7":1}, "empty":[], "own":[1], "own[0]":null, "o":{"list":[[1]]}}"#;

    #[test]
    fn a_subscript_is_misread_only_beside_its_array_or_object() {
        for (path, meant) in [
            ("items[0].qty", Some(".items[0].qty")),
            ("items[].sku", Some(".items[].sku:VALUE")),
            ("items[*].sku", Some(".items[].sku:VALUE")),
            ("empty[3]", Some(".empty[3]")),
            ("o.list[0][0]", Some(".o.list[0][0]")),
            (r#"hits["example.org"]"#, Some(r#".hits["example.org"]"#)),
            ("items[-1]", Some("counts from the end")),
            ("own[0]", None),
            ("missing[0]", None),
            ("price[0]", None),
            ("a[b]", None),
            (r#".["items[0]"]"#, None),
        ] {
            let explained =
                misread(&Lookup::new(ORDER, &Work::unlimited()), path).and_then(|hint| explain_hint(&hint));
            assert_eq!(explained.is_some(), meant.is_some(), "{path}: {explained:?}");
            assert!(explained.unwrap_or_default().contains(meant.unwrap_or_default()), "{path}");
        }
    }

    #[test]
    fn other_notations_and_expressions_are_suspect_and_ordinary_names_are_not() {
        let of = |path: &str| suspect(&Lookup::new(ORDER, &Work::unlimited()), path, find(ORDER, path));
        for (paths, meant) in [
            ("items.0.qty; $.items[0].qty; items->0->>'qty'", ".items[0].qty"),
            ("items.sku; items.$.sku; items.$[].sku; items.*.sku", ".items[].sku"),
            ("$.a.b; a->>'b'; a -> 'b'; a['b']; a[b]; `a`.`b`", "a.b"),
            ("_id; __name__; $.id", "id"),
            ("hits[7]", "hits.7"),
            ("x.y", r#".["x.y"]"#),
        ] {
            for path in paths.split("; ") {
                assert_eq!(of(path), Some(Meant::Path(meant.to_owned())), "{path}");
            }
        }
        let expressions = "qty * unit; price-cost; price/100; price+1; day(at); count(*); count(id); *; -price; \
            DISTINCT price; 1; at.year; price.$gt; a.b * 2; at::date; price AS p; price,cost; items.length; data->>'c'";
        for path in expressions.split("; ") {
            assert_eq!(of(path), Some(Meant::Expression), "{path}");
        }
        assert_eq!(of("price DESC"), Some(Meant::Order("price".to_owned())));
        let names = "item desc; 2024; hits.x * y; unit-price; price-2; km/h; price (USD); \
            price(net); first name; c++; $ref; $price; og:title; a.c; \
            items.other; empty.x; price.x; sales.2024; tags[]";
        for path in names.split("; ") {
            assert_eq!(of(path), None, "{path}");
        }
    }

    #[test]
    fn a_similar_name_shows_its_spelling() {
        let of = |path: &str| similar(&Lookup::new(ORDER, &Work::unlimited()), path, false);
        for (paths, meant) in [("Price; $price; t1.PRICE", "price"), ("a/b; /a/b; A.B", "a.b"), ("ID", "id")]
        {
            for path in paths.split("; ") {
                assert_eq!(of(path), Some(Meant::Path(meant.to_owned())), "{path}");
            }
        }
        for path in ["price", "a.price", "author.price", "prices", "price/cost", "$ref", "$"] {
            assert_eq!(of(path), None, "{path}");
        }
    }

    #[test]
    fn a_typing_error_shows_its_spelling() {
        let body = br#"{"status":1,"line1":1,"paid":1,"owner":{"email":1},"deletedBy":1}"#;
        let of = |path: &str| mistyped(&Lookup::new(body, &Work::unlimited()), path);
        for (paths, meant) in [("stauts; staus; statuss; statos", "status"), ("ownr.emial", "owner.email")] {
            for path in paths.split("; ") {
                assert_eq!(of(path), Some(Meant::Path(meant.to_owned())), "{path}");
            }
        }
        for path in ["status", "state", "line2", "said", "deletedAt", "owner.phone"] {
            assert_eq!(of(path), None, "{path}");
        }
    }

    #[test]
    fn an_index_field_in_sql_shows_its_spelling() {
        for (path, advice) in [
            ("LOWER(email)", r#"the field email, with "ignoreCase": true"#),
            ("$.email", "index the field email."),
            ("data->>'email'", "index the field data.email."),
            ("(org, email)", "the field org and the field email."),
            ("lower(trim(email))", "no expressions"),
        ] {
            assert!(doubt_field(path).unwrap().contains(advice), "{path}");
        }
        for path in ["weight(kg)", "price (USD)", "$type", "_id", ",", "a.b", r#".["org,email"]"#] {
            assert_eq!(doubt_field(path), None, "{path}");
        }
    }

    #[test]
    fn a_syntax_error_shows_the_spelling_of_a_path() {
        for (text, advice) in [
            (r#"a->>'b' = "x""#, "as in a.b"),
            (r#"n = 1 AND a -> 'b' ->> 'c' = "x""#, "as in a.b.c"),
            ("(a->>'n')::int > 1", "as in a.n"),
            (r#"hits["example.org"] > 1"#, r#"as in .hits["example.org"]"#),
            ("day(at) = 1", "no expressions"),
            ("price * qty > 1", "no expressions"),
        ] {
            let detail = Expression::parse(text).unwrap_err().detail;
            assert!(detail.contains(advice), "{text}: {detail}");
        }
    }

    proptest! {
        #[test]
        fn no_path_causes_a_panic_or_an_endless_loop(path in r#"(items|a|->|[.\[\]$*'"`0é (-]){1,8}"#) {
            let work = Work::unlimited();
            let document = Lookup::new(ORDER, &work);
            let _ = (misread(&document, &path), suspect(&document, &path, Found::NoObject), guess(&path));
        }
    }
}
