//! Finds the same paths in many documents, and reads each only as far as it must.
//!
//! Of members with the same name, the last one counts. So once an object has shown all names, its remaining text is
//! searched for them, which is much faster than parsing it. It is parsed only if it has one of them, or an escape that
//! could spell one.

use std::collections::BTreeMap;
use std::iter::repeat_n;

use memchr::memmem::Finder;

use super::lookup::is_shallow;
use super::{Found, PerPath, skim, split};

/// Searching for more names would take longer than parsing.
const SEARCHED_NAMES_MAX: usize = 4;

/// Paths that are prepared for [`Lookup::pick`](super::Lookup::pick).
#[derive(Debug, Clone, Default)]
pub struct Picker {
    paths: Vec<String>,
    /// `None` if there are no paths, or one needs an outline.
    top: Option<Wanted>,
}

/// What the paths need of one object.
#[derive(Debug, Clone)]
struct Wanted {
    /// In the order of their lengths, and then of their names.
    members: Vec<Member>,
    /// The positions of the paths that enter the object.
    entering: Vec<usize>,
}

#[derive(Debug, Clone)]
struct Member {
    name: String,
    /// Finds the name in quotes.
    finder: Finder<'static>,
    /// The positions of the paths that end here.
    ending: Vec<usize>,
    inner: Wanted,
}

impl Picker {
    pub fn new(paths: Vec<String>) -> Self {
        let is_served = !paths.is_empty() && paths.iter().all(|path| is_shallow(path));
        let top = is_served.then(|| Wanted::new(paths.iter().map(String::as_str).enumerate().collect()));
        Self { paths, top }
    }

    pub fn paths(&self) -> &[String] {
        &self.paths
    }

    /// `None` if it cannot find them.
    pub(super) fn pick<'a>(&self, document: &'a [u8]) -> Option<PerPath<Found<'a>>> {
        let top = self.top.as_ref()?;
        let mut found: PerPath<Found<'a>> = repeat_n(Found::Nothing, self.paths.len()).collect();
        top.pick(document, &mut found);
        Some(found)
    }
}

impl Wanted {
    /// `paths` has the position of each, and what is left of it.
    fn new(paths: Vec<(usize, &str)>) -> Self {
        let mut by_name = BTreeMap::<_, Vec<(usize, Option<&str>)>>::new();
        for &(position, path) in &paths {
            let (name, rest) = split(path);
            by_name.entry((name.len(), name)).or_default().push((position, rest));
        }
        let members = by_name.into_iter().map(|((_, name), own)| Member {
            name: name.to_owned(),
            finder: Finder::new(&format!("\"{name}\"")).into_owned(),
            ending: own.iter().filter(|(_, rest)| rest.is_none()).map(|&(position, _)| position).collect(),
            inner: Self::new(own.iter().filter_map(|&(position, rest)| Some((position, rest?))).collect()),
        });
        Self {
            members: members.collect(),
            entering: paths.into_iter().map(|(position, _)| position).collect(),
        }
    }

    fn pick<'a>(&self, object: &'a [u8], found: &mut [Found<'a>]) {
        let mut values: PerPath<Option<&'a [u8]>> = repeat_n(None, self.members.len()).collect();
        let mut missing = values.len();
        let skimmed = skim::members(object, |name, value, rest| {
            let order =
                |own: &Member| own.name.len().cmp(&name.len()).then_with(|| own.name.as_bytes().cmp(name));
            let slot =
                self.members.binary_search_by(order).ok().and_then(|position| values.get_mut(position));
            if slot.is_none_or(|slot| slot.replace(value).is_some()) {
                return true;
            }
            missing -= 1;
            missing > 0 || self.may_repeat(rest)
        });
        if skimmed.is_none() {
            return set(found, &self.entering, Found::NoObject);
        }
        for (member, value) in self.members.iter().zip(values.iter()) {
            let Some(value) = value.filter(|value| *value != b"null") else { continue };
            if !member.ending.is_empty() {
                set(found, &member.ending, std::str::from_utf8(value).map_or(Found::NoObject, Found::Value));
            }
            if !member.inner.entering.is_empty() {
                member.inner.pick(value, found);
            }
        }
    }

    /// Whether the `rest` of an object may have one of the names again.
    fn may_repeat(&self, rest: &[u8]) -> bool {
        self.members.len() > SEARCHED_NAMES_MAX
            || memchr::memchr(b'\\', rest).is_some()
            || self.members.iter().any(|member| member.finder.find(rest).is_some())
    }
}

fn set<'a>(found: &mut [Found<'a>], positions: &[usize], value: Found<'a>) {
    for &position in positions {
        if let Some(slot) = found.get_mut(position) {
            *slot = value;
        }
    }
}
