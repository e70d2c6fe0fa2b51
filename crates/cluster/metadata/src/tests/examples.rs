//! Sample values for the golden tests of serde formats, shared with `admin-api`.
//!
//! Examples are derived from a type's `Deserialize` implementation, so they cover new fields and
//! variants automatically.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::iter;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer, StrDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, VariantAccess,
    Visitor,
};

type Names = &'static [&'static str];

/// Returns values with every field set that together contain every variant of every nested enum.
pub(crate) fn examples<T: DeserializeOwned>() -> Vec<T> {
    let (mut values, search) = (Vec::new(), RefCell::new(Search::default()));
    loop {
        let seen = search.borrow().seen.len();
        let value = T::deserialize(Example { field: "text", search: &search }).unwrap();
        let mut search = search.borrow_mut();
        if values.is_empty() || search.seen.len() > seen {
            values.push(value);
        }
        let Some(last) = search.path.iter().rposition(|variants| variants.len() > 1) else {
            return values;
        };
        search.path.truncate(last + 1);
        search.path[last] = &search.path[last][1..];
        search.depth = 0;
    }
}

/// A depth-first search over the combinations of enum variants.
#[derive(Default)]
struct Search {
    /// The remaining variants of each enum in the value, starting with the current variant.
    path: Vec<Names>,
    depth: usize,
    /// The enums and variants produced so far.
    seen: BTreeSet<(&'static str, &'static str)>,
}

/// A deserializer that yields 1, `true`, `Some`, single elements, and field names as strings.
#[derive(Clone, Copy)]
struct Example<'s> {
    field: &'static str,
    search: &'s RefCell<Search>,
}

impl<'de> Deserializer<'de> for Example<'_> {
    type Error = Error;

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str bytes byte_buf tuple_struct identifier
        ignored_any
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u64(1)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(true)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // Field tables are base64 of their AMQP encoding, here `{"k": true}`.
        let is_table = matches!(self.field, "arguments" | "client_properties");
        visitor.visit_str(if is_table { "AAAABAFrdAE=" } else { self.field })
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.tuple_variant(1, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.tuple_variant(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.struct_variant(&["key"], visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.struct_variant(fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let mut search = self.search.borrow_mut();
        if search.depth == search.path.len() {
            // Otherwise the search through a recursive enum would not end.
            let is_nested = search.path.first().is_some_and(|root| variants.ends_with(root));
            search.path.push(if is_nested { &variants[..1] } else { variants });
        }
        let field = search.path[search.depth][0];
        search.depth += 1;
        search.seen.insert((name, field));
        drop(search);
        visitor.visit_enum(Self { field, ..self })
    }
}

impl IntoDeserializer<'_> for Example<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> EnumAccess<'de> for Example<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(StrDeserializer::<Error>::new(self.field))?, self))
    }
}

impl<'de> VariantAccess<'de> for Example<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(iter::repeat_n(self, len)))
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        let entries = fields.iter().map(|&field| (field, Self { field, ..self }));
        visitor.visit_map(MapDeserializer::new(entries))
    }
}
