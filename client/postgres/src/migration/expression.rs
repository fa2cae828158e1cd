//! Parses the simple expressions that `pg_get_expr` prints. It puts every operation in parentheses, so there is no
//! precedence.

/// Bounds the recursion.
const BRACKETS_MAX: usize = 400;
const TESTS: &[&str] =
    &[" IS NULL", " IS NOT NULL", " IS TRUE", " IS NOT TRUE", " IS FALSE", " IS NOT FALSE"];
const OPERATORS: &[&str] = &[
    " = ANY ", " <> ALL ", " = ", " <> ", " < ", " <= ", " > ", " >= ", " ~~ ", " !~~ ", " !~ ", " AND ",
    " OR ",
];
/// Each spelling, with the name that it gets.
const FUNCTIONS: &[(&str, &str)] = &[
    ("lower(", "lower"),
    ("length(", "length"),
    ("char_length(", "length"),
    ("character_length(", "length"),
    ("btrim(", "trim"),
    ("TRIM(BOTH FROM ", "trim"),
];
const TYPES_WITH_SPACES: &[&str] =
    &["character varying", "double precision", "timestamp with time zone", "timestamp without time zone"];

pub enum Sql {
    Column(String),
    Constant(String),
    Cast(Box<Sql>, String),
    /// An operator, a function or `ARRAY`.
    Apply(&'static str, Vec<Sql>),
}

impl Sql {
    /// `None` if it has anything that this module does not know.
    pub fn parse(text: &str) -> Option<Self> {
        if text.matches(['(', '[']).count() > BRACKETS_MAX {
            return None;
        }
        let mut parser = Parser(text);
        let sql = parser.expression()?;
        parser.0.is_empty().then_some(sql)
    }

    /// Its argument, if it is a call of `function`.
    pub fn argument_of(&self, function: &str) -> Option<&Self> {
        let Self::Apply(name, arguments) = self else { return None };
        arguments.first().filter(|_| *name == function)
    }

    pub fn uses(&self, column: &str) -> bool {
        match self {
            Self::Column(name) => name == column,
            Self::Constant(_) => false,
            Self::Cast(inner, _) => inner.uses(column),
            Self::Apply(_, operands) => operands.iter().any(|operand| operand.uses(column)),
        }
    }
}

/// The text that is left.
struct Parser<'a>(&'a str);

impl<'a> Parser<'a> {
    fn expression(&mut self) -> Option<Sql> {
        if self.skip("NOT ") {
            return Some(Sql::Apply("NOT", vec![self.operand()?]));
        }
        let mut operands = vec![self.operand()?];
        if let Some(test) = self.one_of(TESTS) {
            return Some(Sql::Apply(test.trim(), operands));
        }
        let Some(operator) = self.one_of(OPERATORS) else { return operands.pop() };
        loop {
            operands.push(self.operand()?);
            if !self.skip(operator) {
                return Some(Sql::Apply(operator.trim(), operands));
            }
        }
    }

    fn operand(&mut self) -> Option<Sql> {
        let mut sql = self.primary()?;
        while self.skip("::") {
            let start = self.0;
            if self.one_of(TYPES_WITH_SPACES).is_none() {
                self.name()?;
                if self.skip(".") {
                    self.name()?;
                }
            }
            self.skip("[]");
            sql = Sql::Cast(Box::new(sql), start.strip_suffix(self.0)?.to_owned());
        }
        Some(sql)
    }

    fn primary(&mut self) -> Option<Sql> {
        if self.skip("(") {
            return self.until_parenthesis();
        }
        if let Some(&(_, name)) = FUNCTIONS.iter().find(|(start, _)| self.skip(start)) {
            return Some(Sql::Apply(name, vec![self.until_parenthesis()?]));
        }
        if self.skip("ARRAY[") {
            let mut elements = vec![self.operand()?];
            while self.skip(", ") {
                elements.push(self.operand()?);
            }
            return self.skip("]").then_some(Sql::Apply("ARRAY", elements));
        }
        match self.0.chars().next()? {
            '\'' => self.quoted("'").map(Sql::Constant),
            '"' => self.name().map(Sql::Column),
            '0'..='9' => Some(Sql::Constant(self.run(|c| c.is_ascii_digit() || c == '.')?.to_owned())),
            _ => {
                let word = self.name()?;
                Some(if word == "true" || word == "false" { Sql::Constant(word) } else { Sql::Column(word) })
            }
        }
    }

    fn until_parenthesis(&mut self) -> Option<Sql> {
        let sql = self.expression()?;
        self.skip(")").then_some(sql)
    }

    /// Keywords are printed in capitals, and so are no names.
    fn name(&mut self) -> Option<String> {
        if self.0.starts_with('"') {
            return self.quoted("\"");
        }
        self.run(|c| matches!(c, 'a'..='z' | '0'..='9' | '_')).map(str::to_owned)
    }

    fn quoted(&mut self, mark: &str) -> Option<String> {
        let mut pieces = Vec::new();
        while let Some(inside) = self.0.strip_prefix(mark) {
            let (piece, rest) = inside.split_once(mark)?;
            pieces.push(piece);
            self.0 = rest;
        }
        Some(pieces.join(mark))
    }

    fn run(&mut self, belongs: fn(char) -> bool) -> Option<&'a str> {
        let rest = self.0.trim_start_matches(belongs);
        let run = self.0.strip_suffix(rest).filter(|run| !run.is_empty())?;
        self.0 = rest;
        Some(run)
    }

    fn one_of(&mut self, words: &[&'static str]) -> Option<&'static str> {
        words.iter().copied().find(|word| self.skip(word))
    }

    fn skip(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.0.strip_prefix(prefix) else { return false };
        self.0 = rest;
        true
    }
}
