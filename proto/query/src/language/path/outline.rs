//! Where each value of a JSON text starts and ends, so that a path of any depth never reads the text again.

use borough_proto::data::work::{SIBLING, STEP, Work};

use super::Step;
use super::skim::string_end;

/// Values are numbered in the order of the text, and the outermost is 0. A member's name precedes its value.
#[derive(Default)]
pub(crate) struct Outline<'a> {
    text: &'a str,
    values: Vec<Span>,
    /// The decoded names that have escapes.
    names: Vec<String>,
}

#[derive(Clone, Copy, Default)]
struct Span {
    start: u32,
    end: u32,
    /// The number of the first value that follows it and all of its contents.
    next: u32,
    /// Its place in `names`, counted from 1.
    name: u32,
}

impl<'a> Outline<'a> {
    /// Stored JSON is valid, so this checks little. Malformed text gives no values, or meaningless ones.
    pub fn new(json: &'a [u8]) -> Self {
        Self::parse(json).unwrap_or_default()
    }

    fn parse(json: &'a [u8]) -> Option<Self> {
        let text = std::str::from_utf8(json).ok().filter(|text| u32::try_from(text.len()).is_ok())?;
        let (mut values, mut names) = (Vec::<Span>::with_capacity(json.len() / 8), Vec::new());
        let (mut open, mut at, mut has_escape) = (Vec::new(), 0, false);
        while let Some(&byte) = json.get(at) {
            let start = at;
            at += 1;
            match byte {
                b',' | b' ' | b'\t' | b'\r' | b'\n' => continue,
                b':' => {
                    let name = values.last_mut()?;
                    if std::mem::take(&mut has_escape)
                        && let Ok(decoded) =
                            serde_json::from_str::<String>(text.get(name.start as usize..name.end as usize)?)
                    {
                        names.push(decoded);
                        name.name = names.len() as u32;
                    }
                    continue;
                }
                b'}' | b']' => {
                    let (next, closed): (usize, usize) = (values.len(), open.pop()?);
                    let closed = values.get_mut(closed)?;
                    (closed.end, closed.next) = (at as u32, next as u32);
                    continue;
                }
                b'{' | b'[' => open.push(values.len()),
                b'"' => (at, has_escape) = string_end(json, at)?,
                _ => {
                    while !matches!(json.get(at), None | Some(b',' | b'}' | b']' | ..=b' ')) {
                        at += 1;
                    }
                }
            }
            values.push(Span { start: start as u32, end: at as u32, next: values.len() as u32 + 1, name: 0 });
        }
        open.is_empty().then_some(Self { text, values, names })
    }

    fn span(&self, value: usize) -> Span {
        self.values.get(value).copied().unwrap_or_default()
    }

    /// Where the value's JSON starts in the text.
    pub fn start(&self, value: usize) -> usize {
        self.span(value).start as usize
    }

    pub fn json(&self, value: usize) -> &'a str {
        let Span { start, end, .. } = self.span(value);
        self.text.get(start as usize..end as usize).unwrap_or_default()
    }

    /// The numbers of the values directly inside `value`, if it opens with `bracket`.
    fn inside(&self, value: usize, bracket: u8) -> impl Iterator<Item = usize> {
        let Span { start, next, .. } = self.span(value);
        let end = if self.text.as_bytes().get(start as usize) == Some(&bracket) { next as usize } else { 0 };
        // Each name is followed by its value.
        let (mut next, names) = (value + 1, usize::from(bracket == b'{'));
        std::iter::from_fn(move || {
            let own = next + names;
            next = self.values.get(own).filter(|_| own < end)?.next as usize;
            Some(own)
        })
    }

    /// Empty unless it is an array.
    pub fn elements(&self, value: usize) -> impl Iterator<Item = usize> {
        self.inside(value, b'[')
    }

    /// Empty unless it is an object.
    pub fn members(&self, value: usize) -> impl Iterator<Item = (&str, usize)> {
        self.inside(value, b'{').map(|member| {
            let name = match self.span(member - 1) {
                Span { start, end, name: 0, .. } => self.text.get(start as usize + 1..end as usize - 1),
                Span { name, .. } => self.names.get(name as usize - 1).map(String::as_str),
            };
            (name.unwrap_or_default(), member)
        })
    }

    /// Takes a step that leads to one value. Of members with the same name, the last one counts.
    pub fn step(&self, value: usize, step: &Step<'_>, work: &Work) -> Option<usize> {
        let (mut found, mut passed) = (None, 0);
        match step {
            Step::Member(wanted) => {
                let wanted: &str = wanted;
                for (name, member) in self.members(value) {
                    passed += 1;
                    if name == wanted {
                        found = Some(member);
                    }
                }
            }
            Step::Position(position) => {
                found = self.elements(value).inspect(|_| passed += 1).nth(*position as usize);
            }
            Step::Each => {}
        }
        if work.charge(SIBLING, passed) { found } else { None }
    }

    /// Takes `steps` up to the first `[]`, as far as they lead. Returns the last value and the number of steps taken.
    pub fn walk(&self, steps: &[Step<'_>], work: &Work) -> (usize, usize) {
        let (mut value, mut taken) = (0, 0);
        while let Some(inner) = steps.get(taken).and_then(|step| self.step(value, step, work)) {
            (value, taken) = (inner, taken + 1);
        }
        (value, taken)
    }

    /// Visits what `steps` lead to from `value`, until `visit` returns false.
    pub fn each(
        &self,
        value: usize,
        steps: &[Step<'_>],
        work: &Work,
        visit: &mut dyn FnMut(&'a str) -> bool,
    ) -> bool {
        let Some((step, rest)) = steps.split_first() else { return visit(self.json(value)) };
        let mut enter = |inner: usize| work.charge(STEP, 1) && self.each(inner, rest, work, visit);
        match step {
            Step::Each => self.elements(value).all(enter),
            Step::Member(_) | Step::Position(_) => self.step(value, step, work).is_none_or(&mut enter),
        }
    }
}
