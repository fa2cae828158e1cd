//! Decodes version 1 of PostgreSQL's logical replication messages, as far as is needed to find keys.

/// The text of each column. `None` stands for null, or for a large value that did not change.
pub type Tuple<'a> = Vec<Option<&'a [u8]>>;

#[derive(Debug, PartialEq)]
pub enum Message<'a> {
    Begin {
        xid: u32,
    },
    Commit {
        end: u64,
    },
    Relation {
        oid: u32,
        columns: Vec<Vec<u8>>,
        /// The columns of the replica identity.
        identity: Vec<Vec<u8>>,
    },
    /// The old row, the new row, or both in this order.
    Change {
        oid: u32,
        tuples: Vec<Tuple<'a>>,
    },
    Truncate {
        oids: Vec<u32>,
    },
    Other,
}

/// `None` if the message is malformed.
pub fn decode(bytes: &[u8]) -> Option<Message<'_>> {
    let mut input = Input(bytes);
    Some(match &input.array()? {
        b"B" => Message::Begin { xid: input.skip(16)?.int()? },
        b"C" => Message::Commit { end: u64::from_be_bytes(input.skip(9)?.array()?) },
        b"R" => {
            let (oid, _schema, _table) = (input.int()?, input.name()?, input.name()?);
            let (mut columns, mut identity) = (Vec::new(), Vec::new());
            for _ in 0..input.skip(1)?.short()? {
                let ([flags], name, _kind) = (input.array()?, input.name()?, input.array::<8>()?);
                columns.push(name.to_vec());
                identity.extend((flags & 1 == 1).then(|| name.to_vec()));
            }
            Message::Relation { oid, columns, identity }
        }
        b"I" | b"U" | b"D" => {
            let (oid, mut tuples) = (input.int()?, Vec::new());
            while tuples.is_empty() || !input.0.is_empty() {
                tuples.push((0..input.skip(1)?.short()?).map(|_| input.value()).collect::<Option<_>>()?);
            }
            Message::Change { oid, tuples }
        }
        b"T" => {
            let (count, [_options]) = (input.int()?, input.array()?);
            Message::Truncate { oids: (0..count).map(|_| input.int()).collect::<Option<_>>()? }
        }
        b"O" | b"Y" => Message::Other,
        _ => return None,
    })
}

struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn skip(&mut self, bytes: usize) -> Option<&mut Self> {
        self.0.split_off(..bytes).map(|_| self)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    fn short(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    fn int(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn name(&mut self) -> Option<&'a [u8]> {
        let end = self.0.iter().position(|byte| *byte == 0)?;
        self.0.split_off(..=end)?.get(..end)
    }

    fn value(&mut self) -> Option<Option<&'a [u8]>> {
        match &self.array()? {
            b"n" | b"u" => Some(None),
            b"t" => self.int().and_then(|length| self.0.split_off(..length as usize)).map(Some),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_that_is_cut_short_is_refused() {
        let update = b"U\0\0\0\x07N\0\x03t\0\0\0\x0242nu";
        assert_eq!(
            decode(update),
            Some(Message::Change { oid: 7, tuples: vec![vec![Some(b"42"), None, None]] })
        );
        assert!((0..update.len()).all(|end| decode(&update[..end]).is_none()));
    }

    #[test]
    fn a_relation_tells_its_replica_identity() {
        let relation = b"R\0\0\0\x07s\0t\0d\0\x02\0a\0typemode\x01b\0typemode";
        let (a, b) = (b"a".to_vec(), b"b".to_vec());
        assert_eq!(
            decode(relation),
            Some(Message::Relation { oid: 7, columns: vec![a, b.clone()], identity: vec![b] })
        );
    }
}
