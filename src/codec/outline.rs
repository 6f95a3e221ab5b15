//! Comparing a value with its decoded copy, without `PartialEq`.
//!
//! The encodings of the two cannot be compared, because a hash map changes its order, and a field
//! with `skip_deserializing` is meant to change its value. Neither changes a type or the name of a
//! field, whereas a wrong variant of an untagged enum or a lost flattened `Option` does. An
//! [`Outline`] therefore has only those. It adds up the elements of a collection, so their order
//! does not matter.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::Serialize;
use serde::ser::{self, Serializer};

type Name = &'static str;

/// The outline refuses nothing itself. This is the error of a `Serialize` implementation.
pub(super) type Error = serde::de::value::Error;

/// What a value has at one place, such as in the field `id` of all the elements of a list.
#[derive(Default)]
pub(super) struct Outline {
    /// How often the place occurs.
    count: u64,
    parts: BTreeMap<Step, Outline>,
}

/// The way from a place to one of its parts.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Type(Type),
    Field(Cow<'static, str>),
    Variant(Name),
    /// The keys of a map.
    Keys,
    /// The value of a field or a `Some`, or the values of a collection.
    Contents,
    /// The absence of a value in a field that `skip_serializing_if` omits.
    Omitted,
}

/// The types that are told apart. The formats do not keep the width of an integer.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Type {
    Unit,
    Bool,
    Integer,
    F32,
    F64,
    Text,
    Bytes,
    Option,
    Sequence,
    Map,
    Struct,
    Enum,
}

impl Outline {
    /// Fails with a message for the publisher if `copy` has other types or fields.
    pub(super) fn compare(&self, copy: &Self) -> Result<(), String> {
        self.find_change(copy, &mut Vec::new()).map_or(Ok(()), Err)
    }

    /// Explains the first difference. `path` has the names of the fields that lead to this place.
    fn find_change<'a>(&'a self, copy: &Self, path: &mut Vec<&'a str>) -> Option<String> {
        for step in self.parts.keys().chain(copy.parts.keys()) {
            let before = self.count_of(step);
            let after = copy.count_of(step);
            if before == after {
                continue;
            }

            match step {
                Step::Type(_) if path.is_empty() => return Some(misread("have another type")),
                Step::Type(_) => {
                    let field = path.join(".");
                    return Some(misread(&format!(
                        "have another type in the field `{field}`"
                    )));
                }
                Step::Field(name) => {
                    let verb = if before > after { "lose" } else { "gain" };
                    let field = [path.as_slice(), &[name]].concat().join(".");
                    return Some(misread(&format!("{verb} the field `{field}`")));
                }
                Step::Omitted if after < before => return Some(other_default(&path.join("."))),
                // The default of a field that is not read can have another length or variant.
                Step::Variant(_) | Step::Keys | Step::Contents | Step::Omitted => {}
            }
        }

        for (step, part) in &self.parts {
            if part.count != copy.count_of(step) {
                continue;
            }

            let depth = path.len();
            if let Step::Field(name) = step {
                path.push(name);
            }
            if let Some(change) = part.find_change(&copy.parts[step], path) {
                return Some(change);
            }
            path.truncate(depth);
        }
        None
    }

    fn count_of(&self, step: &Step) -> u64 {
        self.parts.get(step).map_or(0, |part| part.count)
    }

    /// Counts an occurrence of a part, and returns that part.
    fn add(&mut self, step: Step) -> &mut Self {
        let part = self.parts.entry(step).or_default();
        part.count += 1;
        part
    }

    fn add_type(&mut self, kind: Type) -> &mut Self {
        self.add(Step::Type(kind))
    }

    fn add_variant(&mut self, name: Name) -> &mut Self {
        self.add_type(Type::Enum).add(Step::Variant(name))
    }

    fn add_field(&mut self, name: impl Into<Cow<'static, str>>) -> &mut Self {
        self.add(Step::Field(name.into()))
    }

    fn add_contents<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(self.add(Step::Contents))
    }
}

fn misread(change: &str) -> String {
    format!(
        "the value would {change} when it is read back, because serde chooses an earlier variant \
         of an untagged enum, cannot restore a flattened `Option`, or also gives a tag to a \
         flattened map; give the enum a tag, remove `flatten`, or use `#[serde(skip)]` for a field \
         that need not be stored"
    )
}

fn other_default(field: &str) -> String {
    format!(
        "`skip_serializing_if` omits the field `{field}`, which would be read back as a default \
         that is another value; remove that attribute, or omit only the default"
    )
}

/// Implements methods that write a value without contents, given its type.
macro_rules! trace_scalars {
    ($($method:ident($($argument:ty)?) => $type:ident;)*) => {$(
        fn $method(self, $(_: $argument)?) -> Result<(), Error> {
            self.add_type(Type::$type);
            Ok(())
        }
    )*};
}

impl<'a> Serializer for &'a mut Outline {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Entries<'a>;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    trace_scalars! {
        serialize_unit() => Unit;
        serialize_unit_struct(Name) => Unit;
        serialize_bool(bool) => Bool;
        serialize_i8(i8) => Integer;
        serialize_i16(i16) => Integer;
        serialize_i32(i32) => Integer;
        serialize_i64(i64) => Integer;
        serialize_i128(i128) => Integer;
        serialize_u8(u8) => Integer;
        serialize_u16(u16) => Integer;
        serialize_u32(u32) => Integer;
        serialize_u64(u64) => Integer;
        serialize_u128(u128) => Integer;
        serialize_f32(f32) => F32;
        serialize_f64(f64) => F64;
        serialize_char(char) => Text;
        serialize_str(&str) => Text;
        serialize_bytes(&[u8]) => Bytes;
        serialize_none() => Option;
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        self.add_type(Type::Option).add_contents(value)
    }

    fn serialize_newtype_struct<T>(self, _: Name, value: &T) -> Result<(), Error>
    where
        T: Serialize + ?Sized,
    {
        value.serialize(self)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self.add_type(Type::Sequence))
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self.add_type(Type::Sequence))
    }

    fn serialize_tuple_struct(self, _: Name, _: usize) -> Result<Self, Error> {
        Ok(self.add_type(Type::Sequence))
    }

    fn serialize_struct(self, _: Name, _: usize) -> Result<Self, Error> {
        Ok(self.add_type(Type::Struct))
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Entries<'a>, Error> {
        // serde writes a struct with a flattened field as a map of unknown length.
        Ok(match len {
            Some(_) => Entries::Map(self.add_type(Type::Map)),
            None => Entries::Struct {
                outline: self.add_type(Type::Struct),
                next_field: String::new(),
            },
        })
    }

    fn serialize_unit_variant(self, _: Name, _: u32, variant: Name) -> Result<(), Error> {
        self.add_variant(variant);
        Ok(())
    }

    fn serialize_newtype_variant<T>(
        self,
        _: Name,
        _: u32,
        variant: Name,
        value: &T,
    ) -> Result<(), Error>
    where
        T: Serialize + ?Sized,
    {
        self.add_variant(variant).add_contents(value)
    }

    fn serialize_tuple_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        _: usize,
    ) -> Result<Self, Error> {
        Ok(self.add_variant(variant))
    }

    fn serialize_struct_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        _: usize,
    ) -> Result<Self, Error> {
        Ok(self.add_variant(variant))
    }
}

/// Implements the traits of compound values whose elements have no names.
macro_rules! trace_elements {
    ($($state:ident: $method:ident;)*) => {$(
        impl ser::$state for &mut Outline {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
                self.add_contents(value)
            }

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

trace_elements! {
    SerializeSeq: serialize_element;
    SerializeTuple: serialize_element;
    SerializeTupleStruct: serialize_field;
    SerializeTupleVariant: serialize_field;
}

/// Implements the traits of compound values that have named fields.
macro_rules! trace_fields {
    ($($state:ident),*) => {$(
        impl ser::$state for &mut Outline {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T>(&mut self, name: Name, value: &T) -> Result<(), Error>
            where
                T: Serialize + ?Sized,
            {
                self.add_field(name).add_contents(value)
            }

            fn skip_field(&mut self, name: Name) -> Result<(), Error> {
                self.add_field(name).add(Step::Omitted);
                Ok(())
            }

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

trace_fields!(SerializeStruct, SerializeStructVariant);

/// A value that serde is writing as a map.
pub(super) enum Entries<'a> {
    Map(&'a mut Outline),
    Struct {
        outline: &'a mut Outline,
        next_field: String,
    },
}

impl ser::SerializeMap for Entries<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        match self {
            Self::Map(outline) => key.serialize(outline.add(Step::Keys)),
            Self::Struct { next_field, .. } => {
                // A flattened map can have keys of any type. Those without a JSON form share a name.
                let json = serde_json::to_string(key).unwrap_or_default();
                *next_field = json.trim_matches('"').to_owned();
                Ok(())
            }
        }
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        match self {
            Self::Map(outline) => outline.add_contents(value),
            Self::Struct {
                outline,
                next_field,
            } => outline
                .add_field(std::mem::take(next_field))
                .add_contents(value),
        }
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}
