//! What a client gets: a short text of ours, or a pod's answer.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{Either, Full};
use tokio::time::{Instant, Sleep};

use crate::{capacity::RequestPermit, guards::Permit, upstream::Answer};

/// An answer for a client.
pub type Reply = Response<ReplyBody>;

/// Its body.
pub struct ReplyBody {
    content: Either<Full<Bytes>, Answer>,
    /// Breaks it off.
    deadline: Option<Pin<Box<Sleep>>>,
    /// The request counts as open until this is dropped.
    pub permit: Option<Permit>,
    /// Its share of the proxy's memory.
    pub place: Option<RequestPermit>,
}

impl ReplyBody {
    /// A text that the proxy itself answers with.
    pub fn text(text: &'static str) -> Self {
        Self { content: Either::Left(Full::from(text)), deadline: None, permit: None, place: None }
    }

    /// A pod's, which has to be complete by a deadline.
    pub fn of_pod(answer: Answer, deadline: Option<Instant>) -> Self {
        let deadline = deadline.map(|at| Box::pin(tokio::time::sleep_until(at)));
        Self { content: Either::Right(answer), deadline, permit: None, place: None }
    }

    /// Leaves out a text of ours. A pod's answer stays.
    pub fn drop_text(&mut self) {
        if let Either::Left(text) = &mut self.content {
            *text = Full::default();
        }
    }
}

/// An answer that only says its status.
pub fn status(code: StatusCode) -> Reply {
    let mut reply = Response::new(ReplyBody::text(code.canonical_reason().unwrap_or_default()));
    *reply.status_mut() = code;
    reply.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    reply
}

/// Sends the client to another place.
pub fn redirect(code: u16, to: &str) -> Reply {
    let mut reply = status(StatusCode::from_u16(code).unwrap_or(StatusCode::FOUND));
    reply.headers_mut().extend(HeaderValue::from_str(to).ok().map(|to| (header::LOCATION, to)));
    reply
}

impl Body for ReplyBody {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(context).is_ready()) {
            return Poll::Ready(Some(Err("the answer took longer than its route allows".into())));
        }
        let mut frame = ready!(Pin::new(&mut self.content).poll_frame(context));
        let remaining = self.content.size_hint().upper();
        if let Some(Ok(frame)) = &mut frame
            && let (Some(data), Some(place)) = (frame.data_mut(), &mut self.place)
        {
            // Waiting for room would keep the buffers that could not be charged.
            let Some(charged) = place.charge(std::mem::take(data), remaining) else {
                return Poll::Ready(Some(Err("the client has used up its share of the memory".into())));
            };
            *data = charged;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.content.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.content.size_hint()
    }
}
