//! Compresses each chunk of a snapshot by itself, so that a transfer can resume at any of them.

use borough_proto::limits::MESSAGE_BYTES_MAX;
use bytes::Bytes;

/// A chunk's data as it is sent.
pub(in crate::raft) struct Payload {
    pub data: Bytes,
    /// The size before compression, or 0 if `data` is not compressed.
    pub plain_bytes: u32,
}

impl Payload {
    /// Leaves `plain` as it is unless that makes it smaller.
    pub fn compressed(plain: Bytes) -> Self {
        let data = lz4_flex::block::compress(&plain);
        match u32::try_from(plain.len()) {
            Ok(plain_bytes) if data.len() < plain.len() => Self { data: data.into(), plain_bytes },
            Ok(_) | Err(_) => Self { data: plain, plain_bytes: 0 },
        }
    }

    /// `None` for malformed bytes, and for more than a message could hold without compression (I10).
    pub fn into_plain(self) -> Option<Bytes> {
        if self.plain_bytes == 0 {
            return Some(self.data);
        }
        let size = usize::try_from(self.plain_bytes).ok().filter(|&size| size <= MESSAGE_BYTES_MAX)?;
        let mut plain = vec![0; size];
        let written = lz4_flex::block::decompress_into(&self.data, &mut plain).ok()?;
        (written == size).then(|| plain.into())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn payloads_round_trip(plain in proptest::collection::vec(0..3_u8, 0..500)) {
            let payload = Payload::compressed(plain.clone().into());
            prop_assert!(payload.data.len() <= plain.len());
            prop_assert_eq!(payload.into_plain(), Some(Bytes::from(plain)));
        }

        #[test]
        fn hostile_payloads_never_panic(data in proptest::collection::vec(any::<u8>(), 0..64), plain_bytes in 1..300_u32) {
            let plain = Payload { data: data.into(), plain_bytes }.into_plain();
            prop_assert!(plain.is_none_or(|plain| plain.len() == plain_bytes as usize));
        }
    }

    #[test]
    fn a_wrong_size_is_refused() {
        let Payload { data, plain_bytes } = Payload::compressed(vec![7; 1000].into());
        assert_eq!(plain_bytes, 1000);
        for plain_bytes in [999, 1001, u32::MAX] {
            assert_eq!(Payload { data: data.clone(), plain_bytes }.into_plain(), None);
        }
    }
}
