//! Stored bytes are read as they were written, or refused.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Debug;
use std::net::Ipv4Addr;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use futures::executor::block_on;
use ringlog::codec::{Codec, Json, MessagePack, Postcard};
use ringlog::error::StorageErrorKind;
use ringlog::message::Message;
use ringlog::testing::SimulatedDisk;
use ringlog::{GroupConfig, PublishErrorKind, RecvError, TopicConfig};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::simulator_on;
use crate::support::{TestResult, consume, secs};

trait Payload:
    Clone + Debug + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static
{
}

impl<T> Payload for T where
    T: Clone + Debug + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static
{
}

/// Stores a value with the default codec, and reads it as another type after a restart.
fn read_as<Old: Payload, New: Payload>(value: Old) -> Result<New, RecvError> {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().durable());
    topic.unwrap().publish(value).unwrap();
    simulator.broker().close().unwrap();

    let simulator = simulator_on(&disk);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<New>::new().durable());
    let mut consumer = topic.unwrap().consumer(GroupConfig::earliest()).unwrap();
    let batch = consumer.try_recv(1)?;

    Ok(batch.iter().next().unwrap().value().clone())
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum OldPayment {
    Charge(u32),
    Refund(u32),
    Transfer { from: u32, to: u32 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Payment {
    Transfer {
        to: u32,
        from: u32,
        note: Option<String>,
    },
    Refund(i32),
    Charge(i32),
}

#[test]
fn reordered_variants_and_fields_and_new_options_keep_their_meaning() {
    assert_eq!(read_as(OldPayment::Charge(1251)), Ok(Payment::Charge(1251)));
    assert_eq!(read_as(OldPayment::Refund(500)), Ok(Payment::Refund(500)));

    let expected = Payment::Transfer {
        from: 1,
        to: 2,
        note: None,
    };
    assert_eq!(
        read_as(OldPayment::Transfer { from: 1, to: 2 }),
        Ok(expected)
    );
}

#[test]
fn value_that_does_not_fit_the_new_type_is_refused() {
    let refused = Err(RecvError::Storage(StorageErrorKind::Decode));

    assert_eq!(read_as::<_, Payment>(OldPayment::Charge(u32::MAX)), refused);
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Event {
    Login {
        address: Ipv4Addr,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        user: Option<String>,
        #[serde(flatten)]
        rest: BTreeMap<String, Value>,
    },
}

#[test]
fn types_that_need_a_self_describing_format_are_readable() {
    let event = Event::Login {
        address: Ipv4Addr::LOCALHOST,
        user: None,
        rest: BTreeMap::from([("extra".into(), json!({"a": [1, -2, 0.1, null, "b"]}))]),
    };

    assert_eq!(read_as(event.clone()), Ok(event));
}

#[test]
fn message_keeps_its_id_key_and_headers_across_a_restart() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let config = TopicConfig::<Message<u64>>::new().durable();

    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config.clone())?;
    let message = topic.message(7).with_key("k").with_header("tenant", "a");
    topic.publish(message.clone())?;
    simulator.broker().close()?;

    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config)?;
    assert_eq!(
        consume(&mut topic.consumer(GroupConfig::earliest())?),
        [message]
    );
    Ok(())
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Tree {
    Leaf,
    Node(Box<Tree>),
    Named { child: Box<Tree> },
}

/// A type whose levels take no bytes in a self-describing format.
#[derive(Debug, Serialize, Deserialize)]
struct Endless(Option<Box<Endless>>);

#[test]
fn bytes_that_are_nested_a_million_deep_fail_to_decode() {
    fn assert_too_deep<T: Debug>(codec: impl Codec<T>, level: &[u8]) {
        assert!(codec.decode(&level.repeat(1_000_000)).is_err());
    }

    assert_too_deep::<Tree>(MessagePack, b"\x81\xa4Node");
    assert_too_deep::<Tree>(Json, br#"{"Node":"#);
    assert_too_deep::<Tree>(Postcard, &[1]);

    assert_too_deep::<Endless>(MessagePack, &[1]);
    assert_too_deep::<Endless>(Json, b"1");
    assert_too_deep::<Endless>(Postcard, &[1]);

    assert_too_deep::<Value>(MessagePack, &[0x91]);
}

#[test]
fn every_depth_that_can_be_encoded_can_be_decoded() {
    let codecs: [&dyn Codec<Tree>; 3] = [&MessagePack, &Json, &Postcard];
    let levels = [Tree::Node, |child| Tree::Named { child }];

    for codec in codecs {
        for add_level in levels {
            let mut tree = Tree::Leaf;
            for _ in 0..60 {
                tree = add_level(Box::new(tree));
            }

            let mut bytes = Vec::new();
            codec.encode(&tree, &mut bytes).unwrap();
            assert_eq!(codec.decode(&bytes).unwrap(), tree, "{}", codec.name());

            let deeper = add_level(Box::new(tree));
            assert!(codec.encode(&deeper, &mut Vec::new()).is_err());
        }
    }
}

#[test]
fn json_keeps_floats_exactly_or_refuses_them() {
    let round_trip = |value: Option<f64>| {
        let mut bytes = Vec::new();
        Json.encode(&value, &mut bytes).ok()?;
        Codec::<Option<f64>>::decode(&Json, &bytes).ok()
    };

    let exact = Some(-36.573994842753436);
    assert_eq!(round_trip(exact), Some(exact));
    assert_eq!(round_trip(Some(f64::NAN)), None);
}

#[test]
fn any_byte_after_a_message_pack_value_is_refused() {
    for byte in 0..=u8::MAX {
        let decoded = Codec::<u32>::decode(&MessagePack, &[1, byte]);
        assert!(decoded.is_err(), "{byte:#x}");
    }
}

#[test]
fn bytes_after_a_value_are_refused() {
    let codecs: [&dyn Codec<u32>; 3] = [&MessagePack, &Json, &Postcard];

    for codec in codecs {
        assert!(codec.decode(b"1 2").is_err(), "{}", codec.name());
        assert!(codec.decode(b"").is_err(), "{}", codec.name());
    }
}

#[test]
fn postcard_says_why_it_cannot_decode_a_value() {
    fn cause<T: Debug + Serialize + DeserializeOwned>(bytes: &[u8]) -> String {
        Codec::<T>::decode(&Postcard, bytes)
            .unwrap_err()
            .to_string()
    }

    assert_eq!(
        cause::<(u8, u8)>(&[1]),
        "the bytes end before the value does"
    );
    assert_eq!(
        cause::<u16>(&[255, 255, 255]),
        "an integer is too large for its type"
    );
    assert_eq!(cause::<String>(&[1, 255]), "a string is not valid utf-8");
    assert!(cause::<Value>(&[1]).contains("which postcard does not store"));
    assert!(cause::<Result<u8, u8>>(&[2, 0]).starts_with("invalid value"));
}

/// Asserts that each way of publishing `value` fails with this `remedy`, returns the value, and stores
/// nothing.
fn assert_refused<T: Payload>(codec: impl Codec<T>, value: T, remedy: &str) {
    let simulator = simulator_on(&SimulatedDisk::new(1));
    let config = TopicConfig::new().durable_with(codec);
    let topic = simulator.broker().create_topic("t", config).unwrap();

    let errors = [
        topic.publish(value.clone()).unwrap_err(),
        topic.try_publish(value.clone()).unwrap_err(),
        block_on(topic.publish_async(value.clone())).unwrap_err(),
        topic.publish_after(value.clone(), secs(1)).unwrap_err(),
    ];
    for error in errors {
        let PublishErrorKind::Storage { error: cause, .. } = error.kind else {
            panic!("{error}");
        };

        assert_eq!(error.value, value);
        assert_eq!(cause.kind(), StorageErrorKind::Encode);
        assert!(cause.to_string().contains(remedy), "{cause}");
    }

    let mut batch = vec![value];
    assert!(topic.publish_batch(&mut batch).is_err());
    assert_eq!(batch.len(), 1);

    let stats = topic.stats();
    assert_eq!((stats.partitions[0].end, stats.delayed), (0, 0));
}

#[test]
fn value_that_its_codec_cannot_read_back_fails_its_publish() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Tagged<T> {
        Only { field: T },
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Flattened {
        #[serde(flatten)]
        fields: BTreeMap<u32, u8>,
    }

    let field = BTreeMap::from([(1_u32, 2_u8)]);
    let fields = field.clone();
    let remedy = "`TopicConfig::durable_with`";

    assert_refused(MessagePack, Tagged::Only { field: u128::MAX }, remedy);
    assert_refused(Postcard, Tagged::Only { field: 1_u8 }, remedy);
    assert_refused(Json, Flattened { fields }, remedy);
    assert_refused(Json, Tagged::Only { field }, remedy);
}

#[test]
fn null_that_would_lose_its_some_fails_its_publish() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Nickname(Option<String>);

    let remedy = "publish `None` instead";

    assert_refused(MessagePack, Some(None::<u8>), remedy);
    assert_refused(MessagePack, vec![Some(Value::Null)], remedy);
    assert_refused(Json, Some(()), remedy);
    assert_refused(Json, Some(Nickname(None)), remedy);
}

#[test]
fn null_that_keeps_its_some_is_accepted() -> TestResult {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Patch {
        #[serde(
            default,
            skip_serializing_if = "Option::is_none",
            deserialize_with = "some"
        )]
        nickname: Option<Option<String>>,
    }

    fn some<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Option<String>>, D::Error> {
        Deserialize::deserialize(field).map(Some)
    }

    let patch = Patch {
        nickname: Some(None),
    };
    assert_eq!(read_as(patch.clone()), Ok(patch));
    assert_eq!(read_as(Some(vec![None::<u8>])), Ok(Some(vec![None::<u8>])));

    let simulator = simulator_on(&SimulatedDisk::new(1));
    let config = TopicConfig::new().durable_with(Postcard);
    simulator
        .broker()
        .create_topic("t", config)?
        .publish(Some(None::<u8>))?;
    Ok(())
}

/// JSON text that is stored as it is.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Raw(Box<RawValue>);

impl Raw {
    fn new(text: &str) -> Self {
        Self(RawValue::from_string(text.into()).unwrap())
    }
}

impl PartialEq for Raw {
    fn eq(&self, other: &Self) -> bool {
        self.0.get() == other.0.get()
    }
}

#[test]
fn raw_null_that_would_lose_its_some_fails_its_publish() {
    assert_refused(Json, Some(Raw::new("null")), "publish `None` instead");

    assert_accepted(Json, Some(Raw::new("[null]")));
    assert_accepted(Json, Raw::new("null"));
}

#[track_caller]
fn assert_accepted<T: Payload>(codec: impl Codec<T>, value: T) {
    let simulator = simulator_on(&SimulatedDisk::new(1));
    let config = TopicConfig::new().durable_with(codec);
    let topic = simulator.broker().create_topic("t", config).unwrap();

    if let Err(error) = topic.publish(value) {
        panic!("{error}");
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Order<T> {
    id: u32,
    #[serde(flatten)]
    fee: Option<T>,
}

impl<T> Order<T> {
    fn new(fee: Option<T>) -> Self {
        Self { id: 1, fee }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Fee<T> {
    wei: T,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Either<A, B> {
    Earlier(A),
    Later(B),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Contact {
    Name { name: String },
    Address { name: String, email: String },
}

fn address() -> Contact {
    Contact::Address {
        name: "Ada".into(),
        email: "ada@example.com".into(),
    }
}

#[test]
fn flattened_option_that_would_become_none_fails_its_publish() {
    let large = Order::new(Some(Fee { wei: 5_u128 }));
    assert_refused(MessagePack, large.clone(), "lose the field `wei`");
    assert_refused(Json, large, "remove `flatten`");

    let map = BTreeMap::from([(7_u32, 2_u8)]);
    let with_map = Order::new(Some(Fee { wei: map.clone() }));
    assert_refused(Json, with_map, "lose the field `wei`");
    assert_refused(Json, Order::new(Some(map)), "lose the field `7`");
}

#[test]
fn flattened_option_that_would_become_some_fails_its_publish() {
    let order = Order::<Fee<Option<u8>>>::new(None);

    assert_refused(MessagePack, order, "gain the field `wei`");
}

#[test]
fn tag_that_a_flattened_map_would_also_receive_fails_its_publish() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type")]
    struct Tagged {
        #[serde(flatten)]
        extra: BTreeMap<String, Value>,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Kind {
        Paid { cents: u32 },
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Webhook {
        #[serde(flatten)]
        kind: Kind,
        #[serde(flatten)]
        extra: BTreeMap<String, Value>,
    }

    let extra = BTreeMap::from([("source".to_owned(), json!("web"))]);
    let webhook = Webhook {
        kind: Kind::Paid { cents: 5 },
        extra: extra.clone(),
    };
    assert_refused(MessagePack, webhook.clone(), "gain the field `cents`");
    assert_refused(Json, webhook, "a flattened map");
    assert_refused(MessagePack, Tagged { extra }, "gain the field `type`");

    // The map of a value that has been decoded has the tag already.
    let decoded: Tagged = serde_json::from_value(json!({"type": "Tagged", "id": 1})).unwrap();
    assert_eq!(read_as(decoded.clone()), Ok(decoded));
}

#[test]
fn postcard_refuses_a_variant_that_follows_a_skipped_one() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Status {
        Open,
        #[serde(skip)]
        #[expect(dead_code, reason = "it only takes an index")]
        Draft,
        Paid,
        Refunded,
        Charged(u8),
        Credited(u8),
        Split(u8, u8),
        Merged(u8, u8),
        Moved {
            to: u8,
        },
        Copied {
            to: u8,
        },
    }

    let (paid, moved) = (Status::Paid, Status::Moved { to: 1 });
    for status in [paid, Status::Charged(1), Status::Split(1, 2), moved] {
        assert_refused(Postcard, vec![status.clone()], "to the end of their enum");
        assert_accepted(MessagePack, status);
    }

    assert_accepted(Postcard, Status::Open);
    assert_accepted(Postcard, vec![OldPayment::Refund(1), OldPayment::Charge(2)]);
}

#[test]
fn omitted_field_that_would_come_back_changed_fails_its_publish() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Basket {
        #[serde(default, skip_serializing_if = "is_zero")]
        discount: u8,
        items: Vec<u8>,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Job {
        Upload {
            #[serde(default = "three", skip_serializing_if = "Option::is_none")]
            retries: Option<u8>,
        },
    }

    fn is_zero(number: &u8) -> bool {
        *number == 0
    }

    fn three() -> Option<u8> {
        Some(3)
    }

    let remedy = "`skip_serializing_if`";
    let basket = |discount| Basket {
        discount,
        items: vec![1, 9],
    };
    assert_refused(Postcard, basket(0), remedy);
    assert_accepted(Postcard, basket(5));
    assert_accepted(MessagePack, basket(0));

    assert_refused(MessagePack, Job::Upload { retries: None }, remedy);
    assert_refused(Json, Job::Upload { retries: None }, remedy);
    assert_accepted(Json, Job::Upload { retries: Some(1) });
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Line {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

#[test]
fn postcard_refuses_an_omitted_field_that_the_next_bytes_would_restore() {
    let value = (Line { note: None }, 0_u8, vec![1_u8, 9]);

    assert_refused(Postcard, value, "omits the field `note`");
}

#[test]
fn omitted_field_in_a_part_that_is_not_read_is_accepted() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Invoice {
        #[serde(skip_deserializing)]
        lines: Vec<Line>,
    }

    let lines = vec![Line { note: None }];
    assert_accepted(MessagePack, Invoice { lines });
}

#[test]
fn postcard_says_why_it_cannot_encode_a_value() {
    assert_refused(Postcard, Order::<Fee<u8>>::new(None), "remove `flatten`");

    let mut tree = Tree::Leaf;
    for _ in 0..=60 {
        tree = Tree::Node(Box::new(tree));
    }
    let error = Postcard.encode(&tree, &mut Vec::new()).unwrap_err();
    assert_eq!(error.to_string(), "the value has more than 60 levels");
}

#[test]
fn untagged_variant_that_would_become_an_earlier_one_fails_its_publish() {
    assert_refused(MessagePack, address(), "lose the field `email`");
    assert_refused(Json, address(), "give the enum a tag");

    let wei = Either::<f64, u64>::Later(u64::MAX);
    assert_refused(MessagePack, Fee { wei }, "another type in the field `wei`");
    assert_refused(MessagePack, Either::<f32, f64>::Later(0.1), "another type");
}

#[test]
fn one_changed_value_in_a_collection_fails_its_publish() {
    let name = Contact::Name { name: "Bo".into() };
    let wei = HashMap::from([(1_u8, vec![Some(name), None]), (2, vec![Some(address())])]);

    assert_refused(MessagePack, Fee { wei }, "lose the field `wei.email`");
}

/// A type whose decoded copy is encoded differently, although serde loses nothing by accident.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Ordinary {
    Hashed {
        map: HashMap<String, Value>,
        set: HashSet<(u32, Option<String>)>,
    },
    Skipping {
        #[serde(skip)]
        never: u32,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        unless_empty: Vec<u32>,
        #[serde(skip_deserializing)]
        number: u32,
        #[serde(skip_deserializing)]
        list: Vec<Fee<u8>>,
        #[serde(skip_deserializing)]
        map: BTreeMap<String, u8>,
        #[serde(skip_deserializing)]
        payment: Option<Payment>,
        #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
        note: Option<String>,
    },
}

#[test]
fn buffered_types_that_lose_nothing_by_accident_are_accepted() {
    fn assert_both_accept(value: impl Payload) {
        assert_accepted(MessagePack, value.clone());
        assert_accepted(Json, value);
    }

    let value = |n: u32| json!([n, -1, 1.0, null, {"a": n.to_string()}]);
    let map: HashMap<_, _> = (0..50).map(|n| (n.to_string(), value(n))).collect();
    assert_both_accept(Order::new(Some(map.clone())));
    assert_both_accept(Ordinary::Hashed {
        map,
        set: (0..50).map(|n| (n, (n < 9).then(String::new))).collect(),
    });

    assert_both_accept(Ordinary::Skipping {
        never: 1,
        unless_empty: Vec::new(),
        number: 2,
        list: vec![Fee { wei: 3 }],
        map: BTreeMap::from([("a".into(), 4)]),
        payment: Some(Payment::Refund(5)),
        note: Some("six".into()),
    });

    assert_both_accept(Order::new(Some(Fee { wei: 5_u64 })));
    assert_both_accept(Order::<Fee<u64>>::new(None));
    assert_both_accept(Either::<u64, Fee<u8>>::Later(Fee { wei: 5 }));
    assert_both_accept(Either::<u64, i64>::Later(5));
    assert_both_accept(Order::new(Some(Fee {
        wei: (-0.0, 0.1_f32),
    })));
    assert_accepted(MessagePack, Order::new(Some(Fee { wei: f64::NAN })));
}

#[test]
fn plain_struct_is_encoded_once_and_decoded_once_in_its_publish() {
    static CONVERSIONS: AtomicUsize = AtomicUsize::new(0);

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(from = "u8", into = "u8")]
    struct Counted(u8);

    impl From<u8> for Counted {
        fn from(number: u8) -> Self {
            CONVERSIONS.fetch_add(1, SeqCst);
            Self(number)
        }
    }

    impl From<Counted> for u8 {
        fn from(counted: Counted) -> Self {
            CONVERSIONS.fetch_add(1, SeqCst);
            counted.0
        }
    }

    let wei = HashMap::from([(1_u8, Some(Fee { wei: Counted(1) }))]);

    assert_accepted(MessagePack, Fee { wei: wei.clone() });
    assert_eq!(CONVERSIONS.swap(0, SeqCst), 2);

    assert_accepted(Json, Fee { wei });
    assert_eq!(CONVERSIONS.load(SeqCst), 2);
}

/// A decoded value needs stack, which only the threads that handle values are known to have.
#[test]
fn postcard_decodes_a_new_value_only_in_its_publish() -> TestResult {
    static DECODED: AtomicUsize = AtomicUsize::new(0);

    #[derive(Serialize)]
    struct Counted(u8);

    impl<'de> Deserialize<'de> for Counted {
        fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            DECODED.fetch_add(1, SeqCst);
            u8::deserialize(deserializer).map(Self)
        }
    }

    let simulator = simulator_on(&SimulatedDisk::new(1));
    let config = TopicConfig::new().durable_with(Postcard);
    let topic = simulator.broker().create_topic("t", config)?;

    topic.publish(Counted(1))?;
    topic.flush()?;
    assert_eq!(DECODED.load(SeqCst), 1);
    Ok(())
}
