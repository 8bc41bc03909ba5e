//! The query of `GET /explain`: a request whose path through the proxy is to be explained.

use std::net::{IpAddr, Ipv4Addr};

use http::header::{self, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::Scheme;
use http::{Method, Request, Uri};
use mandoline_config_values::invalid_text::InvalidText;

/// A request to explain.
#[derive(Debug)]
pub struct ExplainRequest {
    /// The request's head, as a client would send it.
    pub head: Parts,
    /// The client's address.
    pub client: IpAddr,
}

const NO_URL: &str = "url is missing: add one, such as url=http://shop.example.com/carts/1";

impl ExplainRequest {
    /// Parses the query: `url`, and optionally `method`, `client` and any number of `header`, each
    /// as `NAME: VALUE`.
    pub fn of(query: &str) -> Result<Self, InvalidText> {
        let mut url = None;
        let mut method = Method::GET;
        let mut client = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let mut headers = Vec::new();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let refuse = |what| InvalidText::new(&value, format!("is not a valid {what}"));
            match &*name {
                "url" => url = Some(value.into_owned()),
                "method" => method = value.parse().map_err(|_| refuse("method"))?,
                "client" => client = value.parse().map_err(|_| refuse("client address"))?,
                "header" => headers.push(header(&value).ok_or_else(|| refuse("header"))?),
                _ => {
                    return Err(InvalidText(format!(
                        "unknown parameter {name:?}: use url, method, header or client"
                    )));
                }
            }
        }
        let url = url.ok_or_else(|| InvalidText(NO_URL.to_owned()))?;
        let refuse = || {
            InvalidText::new(
                &url,
                "is not an HTTP URL: use one such as http://shop.example.com/carts/1",
            )
        };
        let uri: Uri = url.parse().map_err(|_| refuse())?;
        let is_web = [Some(&Scheme::HTTP), Some(&Scheme::HTTPS)].contains(&uri.scheme());
        let host = uri.authority().filter(|_| is_web).ok_or_else(refuse)?;
        let host = HeaderValue::from_str(host.as_str()).map_err(|_| refuse())?;
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        let request =
            Request::builder().method(method).uri(target).body(()).map_err(|_| refuse())?;
        let (mut head, ()) = request.into_parts();
        // Clients send the path alone, and the host in a header.
        let names_host = headers.iter().any(|(name, _)| *name == header::HOST);
        if !names_host {
            head.headers.insert(header::HOST, host);
        }
        for (name, value) in headers {
            head.headers.append(name, value);
        }
        Ok(Self { head, client })
    }

    /// Builds the query from its parameters.
    pub fn query<'a>(parts: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
        form_urlencoded::Serializer::new(String::new()).extend_pairs(parts).finish()
    }
}

fn header(text: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = text.split_once(':')?;
    Some((name.trim().parse().ok()?, value.trim().parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_is_a_request_as_clients_send_it() {
        let query = ExplainRequest::query([
            ("url", "http://shop.example.com:80/carts/a%20b?x=1&y=2"),
            ("method", "PUT"),
            ("header", "x-user: a & b"),
            ("header", "X-User:c"),
            ("client", "10.0.0.1"),
        ]);
        let ExplainRequest { head, client } = ExplainRequest::of(&query).unwrap();
        assert_eq!((head.method, client.to_string()), (Method::PUT, "10.0.0.1".to_owned()));
        assert_eq!(head.uri, "/carts/a%20b?x=1&y=2");
        assert_eq!(head.headers[header::HOST], "shop.example.com:80");
        let users: Vec<_> = head.headers.get_all("x-user").iter().collect();
        assert_eq!(users, ["a & b", "c"]);
        let other = ExplainRequest::of("url=http://a.org&header=host:%20b.org").unwrap();
        assert_eq!(other.head.uri, "/");
        assert_eq!(other.head.headers.get_all("host").iter().collect::<Vec<_>>(), ["b.org"]);
    }

    #[test]
    fn a_question_that_makes_no_sense_is_refused() {
        for (query, expected) in [
            ("", "url is missing: add one"),
            ("url=/carts/1", "\"/carts/1\" is not an HTTP URL"),
            ("url=ftp://a/b", "\"ftp://a/b\" is not an HTTP URL"),
            ("url=http://a&method=G%20T", "\"G T\" is not a valid method"),
            ("url=http://a&client=b", "\"b\" is not a valid client address"),
            ("url=http://a&header=b", "\"b\" is not a valid header"),
            ("uri=http://a", "unknown parameter \"uri\""),
        ] {
            let error = ExplainRequest::of(query).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{query}: {error}");
        }
    }
}
