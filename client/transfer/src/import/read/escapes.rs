//! The backslash escapes that PostgreSQL's `COPY` text format and MySQL write.

pub const NULL: &[u8] = br"\N";
/// Ends the rows of a table in the output of `pg_dump`.
pub const END: &[u8] = br"\.";

/// Any other escaped letter or digit is an error: neither database writes one, so the text is probably not escaped.
pub fn decode(text: &[u8]) -> Result<Vec<u8>, String> {
    let (mut bytes, mut decoded) = (text.iter().copied().peekable(), Vec::with_capacity(text.len()));
    while let Some(byte) = bytes.next() {
        if byte != b'\\' {
            decoded.push(byte);
            continue;
        }
        decoded.push(match bytes.next().ok_or("--escapes: the value ends with a single backslash")? {
            b'b' => 0x08,
            b'f' => 0x0c,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'v' => 0x0b,
            // Before a digit, it could also start an octal escape.
            b'0' if !matches!(bytes.peek(), Some(b'0'..=b'7')) => 0,
            other if other.is_ascii_alphanumeric() => {
                return Err(format!("--escapes: unknown escape `\\{}`", char::from(other)));
            }
            other => other,
        });
    }
    Ok(decoded)
}

/// Whether the text has escapes, and every backslash in it can be read as one.
pub fn is_likely(text: &str) -> bool {
    text.contains('\\') && decode(text.as_bytes()).is_ok()
}

/// Whether the byte after `text` is escaped.
pub fn is_pending(text: &[u8]) -> bool {
    text.iter().rev().take_while(|&&byte| byte == b'\\').count() % 2 == 1
}
