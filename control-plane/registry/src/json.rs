//! The text of an object in memory: whole, or as its difference from a text that many objects share.

use std::sync::Arc;

use bytes::Bytes;

use crate::delta;

/// The JSON text of an object.
#[derive(Clone, Debug)]
pub struct Json(Form);

#[derive(Clone, Debug)]
enum Form {
    Whole(Bytes),
    Delta { base: Arc<Bytes>, delta: Box<[u8]> },
}

impl Json {
    /// The text. It may be put together anew at each call, which takes about as long as a copy.
    pub fn bytes(&self) -> Bytes {
        match &self.0 {
            Form::Whole(text) => text.clone(),
            Form::Delta { base, delta } => delta::decode(base, delta).into(),
        }
    }

    /// The length of the text.
    #[expect(clippy::len_without_is_empty, reason = "an object has a text")]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Whole(text) => text.len(),
            Form::Delta { delta, .. } => delta::text_len(delta),
        }
    }

    /// `text` as its difference from `base`, if that has at most `bytes_max`.
    pub(crate) fn delta(base: &Arc<Bytes>, text: &[u8], bytes_max: usize) -> Option<Self> {
        let delta = delta::encode(base, text, bytes_max)?;
        Some(Self(Form::Delta { base: Arc::clone(base), delta }))
    }

    /// The whole text that this one is, or differs from.
    pub(crate) fn base(&self) -> Arc<Bytes> {
        match &self.0 {
            Form::Whole(text) => Arc::new(text.clone()),
            Form::Delta { base, .. } => Arc::clone(base),
        }
    }

    /// The bytes that it does not share with others.
    #[cfg(test)]
    pub(crate) fn own_len(&self) -> usize {
        match &self.0 {
            Form::Whole(text) => text.len(),
            Form::Delta { delta, .. } => delta.len(),
        }
    }
}

impl<T: Into<Bytes>> From<T> for Json {
    fn from(text: T) -> Self {
        Self(Form::Whole(text.into()))
    }
}
