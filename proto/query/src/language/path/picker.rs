//! Finds the same paths in many documents, and reads each only as far as it must.
//!
//! Of members with the same name, the last one counts. So once an object has shown all names, its remaining text is
//! searched for them, which is much faster than parsing it. It is parsed only if it has one of them, or an escape that
//! could spell one.

use std::collections::BTreeMap;
use std::iter::repeat_n;

use memchr::memmem::Finder;

use super::lookup::PASS_DEPTH_MAX;
use super::{Found, PerPath, Step, skim, steps};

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
    /// Of those whose first `[]` goes through it.
    spreading: Vec<usize>,
    inner: Wanted,
}

impl Picker {
    pub fn new(paths: Vec<String>) -> Self {
        let all: Vec<_> = paths.iter().map(|path| steps(path)).collect();
        let is_served = |steps: &Vec<Step<'_>>| {
            let names = steps.iter().take_while(|step| matches!(step, Step::Member(_))).count();
            (1..=PASS_DEPTH_MAX).contains(&names) && steps.get(names).is_none_or(|step| *step == Step::Each)
        };
        let top = (!all.is_empty() && all.iter().all(is_served))
            .then(|| Wanted::new(all.iter().map(Vec::as_slice).enumerate().collect()));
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
    /// `paths` has the position of each, and the steps that are left of it. It takes those that go on with a member.
    fn new(paths: Vec<(usize, &[Step<'_>])>) -> Self {
        let (mut by_name, mut entering) =
            (BTreeMap::<(usize, &str), Vec<(usize, &[Step<'_>])>>::new(), Vec::new());
        for (position, steps) in paths {
            if let [Step::Member(name), rest @ ..] = steps {
                by_name.entry((name.len(), &**name)).or_default().push((position, rest));
                entering.push(position);
            }
        }
        let mut members = Vec::new();
        for ((_, name), own) in by_name {
            let followed_by = |next: Option<&Step<'static>>| -> Vec<usize> {
                own.iter().filter(|(_, rest)| rest.first() == next).map(|&(position, _)| position).collect()
            };
            let (ending, spreading) = (followed_by(None), followed_by(Some(&Step::Each)));
            let finder = Finder::new(&format!("\"{name}\"")).into_owned();
            members.push(Member { name: name.to_owned(), finder, ending, spreading, inner: Self::new(own) });
        }
        Self { members, entering }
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
            if !member.ending.is_empty() || !member.spreading.is_empty() {
                let json = std::str::from_utf8(value).map_or(Found::NoObject, Found::Value);
                set(found, &member.ending, json);
                set(found, &member.spreading, if value.starts_with(b"[") { json } else { Found::NoObject });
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
