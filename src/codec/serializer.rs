//! A serializer that refuses the values which could not be decoded again.

use serde::ser::{self, Error, Serialize, Serializer};

use super::observation::note;

/// The most levels in a value that is encoded. A level can count twice when it is decoded, and
/// serde_json decodes at most 127.
pub(super) const MAX_DEPTH: usize = 60;

/// The name of the struct as which a `RawValue` of `serde_json` serializes.
const RAW_JSON: &str = "$serde_json::private::RawValue";

/// What the rest of a value may contain.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    depth: usize,
    needs_finite_floats: bool,
    is_positional: bool,
    /// Whether the value is all that a `Some` contains.
    is_in_some: bool,
    /// Whether the value is the text of a `RawValue` that is all that a `Some` contains.
    is_raw_json_in_some: bool,
}

impl Limits {
    pub(super) const DEFAULT: Self = Self {
        depth: MAX_DEPTH,
        needs_finite_floats: false,
        is_positional: false,
        is_in_some: false,
        is_raw_json_in_some: false,
    };

    /// For a format that would write other floats as null.
    pub(super) const FINITE_FLOATS: Self = Self {
        needs_finite_floats: true,
        ..Self::DEFAULT
    };

    /// For a format that knows fields and variants by their positions, and not by their names.
    pub(super) const POSITIONAL: Self = Self {
        is_positional: true,
        ..Self::DEFAULT
    };

    fn note_variant(self, index: u32) {
        if self.is_positional {
            note(|signs| signs.variant_indices = signs.variant_indices.wrapping_add(index.into()));
        }
    }

    fn omit_field<E: Error>(self, name: Name) -> Result<(), E> {
        if self.is_positional {
            return Err(E::custom(format_args!(
                "`skip_serializing_if` omits the field `{name}`, which the format would read from \
                 the bytes of the next one; remove that attribute, or choose another codec"
            )));
        }

        note(|signs| signs.omitted_fields += 1);
        Ok(())
    }

    /// Returns the limits of the next level.
    fn descend<E: Error>(self) -> Result<Self, E> {
        match self.depth.checked_sub(1) {
            Some(depth) => Ok(Self {
                depth,
                is_in_some: false,
                ..self
            }),
            None => Err(E::custom(format_args!(
                "the value has more than {MAX_DEPTH} levels"
            ))),
        }
    }

    fn check_float<E: Error>(self, value: f64) -> Result<(), E> {
        if self.needs_finite_floats && !value.is_finite() {
            let message = format_args!("the format cannot represent {value}");
            return Err(E::custom(message));
        }
        Ok(())
    }
}

/// A value, a serializer or the state of a compound value, with the limits that apply to it.
pub(super) struct Checked<T>(pub(super) T, pub(super) Limits);

impl<T: Serialize + ?Sized> Serialize for Checked<&T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Checked(serializer, self.1))
    }
}

/// Forwards methods that write a value without contents.
macro_rules! forward_scalars {
    ($($method:ident($($argument:ident: $type:ty),*);)*) => {$(
        fn $method(self, $($argument: $type),*) -> Result<S::Ok, S::Error> {
            self.0.$method($($argument),*)
        }
    )*};
}

/// Forwards methods whose value a format may write as null.
macro_rules! forward_nulls {
    ($($method:ident($($argument:ident: $type:ty),*);)*) => {$(
        fn $method(self, $($argument: $type),*) -> Result<S::Ok, S::Error> {
            if self.1.is_in_some {
                note(|signs| signs.nested_nulls += 1);
            }
            self.0.$method($($argument),*)
        }
    )*};
}

/// Forwards methods that begin a compound value, whose contents are on the next level.
macro_rules! forward_compounds {
    ($($method:ident($($argument:ident: $type:ty),*) -> $state:ident;)*) => {$(
        type $state = Checked<S::$state>;

        fn $method(self, $($argument: $type),*) -> Result<Self::$state, S::Error> {
            let limits = self.1.descend()?;
            Ok(Checked(self.0.$method($($argument),*)?, limits))
        }
    )*};
}

/// Forwards methods that begin a variant with several fields, which are on the next level.
macro_rules! forward_variants {
    ($($method:ident -> $state:ident;)*) => {$(
        type $state = Checked<S::$state>;

        fn $method(
            self,
            name: Name,
            index: u32,
            variant: Name,
            len: usize,
        ) -> Result<Self::$state, S::Error> {
            self.1.note_variant(index);

            let limits = self.1.descend()?;
            Ok(Checked(self.0.$method(name, index, variant, len)?, limits))
        }
    )*};
}

type Name = &'static str;

impl<S: Serializer> Serializer for Checked<S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeMap = Checked<S::SerializeMap>;
    type SerializeStruct = Checked<S::SerializeStruct>;

    forward_scalars! {
        serialize_bool(value: bool);
        serialize_i8(value: i8);
        serialize_i16(value: i16);
        serialize_i32(value: i32);
        serialize_i64(value: i64);
        serialize_i128(value: i128);
        serialize_u8(value: u8);
        serialize_u16(value: u16);
        serialize_u32(value: u32);
        serialize_u64(value: u64);
        serialize_u128(value: u128);
        serialize_char(value: char);
        serialize_bytes(value: &[u8]);
    }

    forward_nulls! {
        serialize_none();
        serialize_unit();
        serialize_unit_struct(name: Name);
    }

    forward_compounds! {
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct;
    }

    forward_variants! {
        serialize_tuple_variant -> SerializeTupleVariant;
        serialize_struct_variant -> SerializeStructVariant;
    }

    fn serialize_unit_variant(
        self,
        name: Name,
        index: u32,
        variant: Name,
    ) -> Result<S::Ok, S::Error> {
        self.1.note_variant(index);
        self.0.serialize_unit_variant(name, index, variant)
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Self::SerializeMap, S::Error> {
        // This is how serde writes a struct with a flattened field. If that field is `None`, the
        // deserializer has nothing to buffer, but the field can still come back as `Some`.
        if len.is_none() {
            note(|signs| signs.may_be_buffered = true);
        }

        let limits = self.1.descend()?;
        Ok(Checked(self.0.serialize_map(len)?, limits))
    }

    fn serialize_struct(self, name: Name, len: usize) -> Result<Self::SerializeStruct, S::Error> {
        let mut limits = self.1.descend()?;
        limits.is_raw_json_in_some = self.1.is_in_some && name == RAW_JSON;

        Ok(Checked(self.0.serialize_struct(name, len)?, limits))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        let mut limits = self.1.descend()?;
        limits.is_in_some = true;

        self.0.serialize_some(&Checked(value, limits))
    }

    fn serialize_newtype_struct<T>(self, name: Name, value: &T) -> Result<S::Ok, S::Error>
    where
        T: Serialize + ?Sized,
    {
        // The formats write nothing for a newtype, so it does not separate a null from its `Some`.
        let mut limits = self.1.descend()?;
        limits.is_in_some = self.1.is_in_some;

        self.0
            .serialize_newtype_struct(name, &Checked(value, limits))
    }

    fn serialize_newtype_variant<T>(
        self,
        name: Name,
        index: u32,
        variant: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error>
    where
        T: Serialize + ?Sized,
    {
        self.1.note_variant(index);
        let value = Checked(value, self.1.descend()?);

        self.0
            .serialize_newtype_variant(name, index, variant, &value)
    }

    fn serialize_str(self, value: &str) -> Result<S::Ok, S::Error> {
        if self.1.is_raw_json_in_some && value == "null" {
            note(|signs| signs.nested_nulls += 1);
        }
        self.0.serialize_str(value)
    }

    fn serialize_f32(self, value: f32) -> Result<S::Ok, S::Error> {
        self.1.check_float(value.into())?;
        self.0.serialize_f32(value)
    }

    fn serialize_f64(self, value: f64) -> Result<S::Ok, S::Error> {
        self.1.check_float(value)?;
        self.0.serialize_f64(value)
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

/// Implements the trait of a compound value's state, given the methods that add to the value, and
/// after a semicolon the one that omits a field.
macro_rules! forward_state {
    ($state:ident: $($method:ident($($argument:ident: $type:ty),*)),* $(; $omit:ident)?) => {
        impl<S: ser::$state> ser::$state for Checked<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T>(&mut self, $($argument: $type,)* value: &T) -> Result<(), S::Error>
            where
                T: Serialize + ?Sized,
            {
                self.0.$method($($argument,)* &Checked(value, self.1))
            })*

            $(fn $omit(&mut self, key: Name) -> Result<(), S::Error> {
                self.1.omit_field(key)?;
                self.0.$omit(key)
            })?

            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        }
    };
}

forward_state!(SerializeSeq: serialize_element());
forward_state!(SerializeTuple: serialize_element());
forward_state!(SerializeTupleStruct: serialize_field());
forward_state!(SerializeTupleVariant: serialize_field());
forward_state!(SerializeMap: serialize_key(), serialize_value());
forward_state!(SerializeStruct: serialize_field(key: Name); skip_field);
forward_state!(SerializeStructVariant: serialize_field(key: Name); skip_field);
