//! Checks key hashing against results recorded from redis-server by `tests/fixtures/make_keyslot.py`.

use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::Value;
use slotkeeper_core::domain::Slot;

#[test]
fn key_hashing_agrees_with_redis() {
    let fixture: Value = serde_json::from_str(include_str!("../../fixtures/keyslot.json")).unwrap();
    let vectors = fixture["vectors"].as_array().unwrap();
    assert!(vectors.len() > 300);
    for vector in vectors {
        let hex = vector["key_hex"].as_str().unwrap();
        let key: Vec<u8> = (0..hex.len()).step_by(2).map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap()).collect();
        let slot = Slot::new(u16::try_from(vector["slot"].as_u64().unwrap()).unwrap()).unwrap();
        assert_eq!(Slot::of_key(&key), slot, "crc16: {hex}");
        assert_eq!(reference_slot(&key), slot, "reference: {hex}");
    }
}

/// An independent implementation of the Redis Cluster specification.
fn reference_slot(key: &[u8]) -> Slot {
    let after_brace = key.splitn(2, |&byte| byte == b'{').nth(1).filter(|rest| rest.contains(&b'}'));
    let tag = after_brace.and_then(|rest| rest.split(|&byte| byte == b'}').next()).filter(|tag| !tag.is_empty());
    let crc = tag.unwrap_or(key).iter().fold(0_u16, |crc, &byte| {
        (0..8).fold(crc ^ (u16::from(byte) << 8), |crc, _| (crc << 1) ^ ((crc >> 15) * 0x1021))
    });
    Slot::new(crc % 16384).unwrap()
}

proptest! {
    #[test]
    fn random_keys_match_the_reference(key in vec(any::<u8>(), 0..300)) {
        prop_assert_eq!(reference_slot(&key), Slot::of_key(&key));
    }

    #[test]
    fn keys_with_many_braces_match_the_reference(key in "[{}a\u{7b}-\u{7f}]{0,70}") {
        prop_assert_eq!(reference_slot(key.as_bytes()), Slot::of_key(key.as_bytes()));
    }

    #[test]
    fn tagged_keys_match_the_reference(
        before in vec(any::<u8>(), 0..40),
        tag in vec(any::<u8>(), 0..40),
        after in vec(any::<u8>(), 0..40),
    ) {
        let key = [before, vec![b'{'], tag, vec![b'}'], after].concat();
        prop_assert_eq!(reference_slot(&key), Slot::of_key(&key));
    }
}
