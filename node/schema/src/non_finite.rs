//! Writes NaN and the infinities as protobuf's JSON mapping spells them. prost-reflect 0.16 does so for fields, but not for
//! `DoubleValue` and `FloatValue`, which serde_json then turns into `null`.

use serde::ser::{Serialize, SerializeMap, SerializeSeq, Serializer};

/// Wraps a serializer, and the lists, maps and values below it. Messages have no other containers.
pub(crate) struct NonFiniteAsText<T>(pub(crate) T);

impl<T: Serialize + ?Sized> Serialize for NonFiniteAsText<&T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(NonFiniteAsText(serializer))
    }
}

/// Implements methods of `Serializer` by passing their arguments on unchanged.
macro_rules! delegate {
    ($($method:ident $(<$value:ident>)? ($($name:ident: $kind:ty),*) -> $output:ident;)*) => {$(
        fn $method $(<$value: Serialize + ?Sized>)? (self, $($name: $kind),*) -> Result<S::$output, S::Error> {
            self.0.$method($($name),*)
        }
    )*};
}

impl<S: Serializer> Serializer for NonFiniteAsText<S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeSeq = NonFiniteAsText<S::SerializeSeq>;
    type SerializeMap = NonFiniteAsText<S::SerializeMap>;
    type SerializeTuple = S::SerializeTuple;
    type SerializeTupleStruct = S::SerializeTupleStruct;
    type SerializeTupleVariant = S::SerializeTupleVariant;
    type SerializeStruct = S::SerializeStruct;
    type SerializeStructVariant = S::SerializeStructVariant;

    fn serialize_f64(self, value: f64) -> Result<S::Ok, S::Error> {
        match value {
            f64::INFINITY => self.0.serialize_str("Infinity"),
            f64::NEG_INFINITY => self.0.serialize_str("-Infinity"),
            _ if value.is_nan() => self.0.serialize_str("NaN"),
            _ => self.0.serialize_f64(value),
        }
    }

    fn serialize_f32(self, value: f32) -> Result<S::Ok, S::Error> {
        // The shortest form of the largest float, 3.4028235e38, is rounded up. prost-reflect would refuse it as out of range.
        if !value.is_finite() || value.abs() == f32::MAX {
            return self.serialize_f64(value.into());
        }
        self.0.serialize_f32(value)
    }

    fn serialize_seq(self, length: Option<usize>) -> Result<Self::SerializeSeq, S::Error> {
        self.0.serialize_seq(length).map(NonFiniteAsText)
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Self::SerializeMap, S::Error> {
        self.0.serialize_map(length).map(NonFiniteAsText)
    }

    delegate! {
        serialize_bool(value: bool) -> Ok;
        serialize_i8(value: i8) -> Ok;
        serialize_i16(value: i16) -> Ok;
        serialize_i32(value: i32) -> Ok;
        serialize_i64(value: i64) -> Ok;
        serialize_u8(value: u8) -> Ok;
        serialize_u16(value: u16) -> Ok;
        serialize_u32(value: u32) -> Ok;
        serialize_u64(value: u64) -> Ok;
        serialize_char(value: char) -> Ok;
        serialize_str(value: &str) -> Ok;
        serialize_bytes(value: &[u8]) -> Ok;
        serialize_none() -> Ok;
        serialize_some<T>(value: &T) -> Ok;
        serialize_unit() -> Ok;
        serialize_unit_struct(name: &'static str) -> Ok;
        serialize_unit_variant(name: &'static str, index: u32, variant: &'static str) -> Ok;
        serialize_newtype_struct<T>(name: &'static str, value: &T) -> Ok;
        serialize_newtype_variant<T>(name: &'static str, index: u32, variant: &'static str, value: &T) -> Ok;
        serialize_tuple(length: usize) -> SerializeTuple;
        serialize_tuple_struct(name: &'static str, length: usize) -> SerializeTupleStruct;
        serialize_tuple_variant(name: &'static str, index: u32, variant: &'static str, length: usize) -> SerializeTupleVariant;
        serialize_struct(name: &'static str, length: usize) -> SerializeStruct;
        serialize_struct_variant(name: &'static str, index: u32, variant: &'static str, length: usize) -> SerializeStructVariant;
    }
}

impl<S: SerializeSeq> SerializeSeq for NonFiniteAsText<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
        self.0.serialize_element(&NonFiniteAsText(value))
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        self.0.end()
    }
}

impl<S: SerializeMap> SerializeMap for NonFiniteAsText<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), S::Error> {
        self.0.serialize_key(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
        self.0.serialize_value(&NonFiniteAsText(value))
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        self.0.end()
    }
}
