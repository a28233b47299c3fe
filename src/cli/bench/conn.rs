//! A minimal HTTP/1.1 client connection. The load generator often shares the CPU with the server, so it reuses buffers, parses responses in
//! place and skips their bodies.

use std::io;

use metcd_setup::tls::Socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const MAX_HEADERS: usize = 64;
/// Maximum size of the status line and headers of a response.
const MAX_HEAD: usize = 64 << 10;
const READ_BUFFER: usize = 16 << 10;

pub(super) struct Connection {
    stream: Socket,
    buffer: Vec<u8>,
    filled: usize,
    closing: bool,
}

/// Delimits the response body.
#[derive(Debug, PartialEq, Eq)]
enum Framing {
    Length(usize),
    Chunked,
    /// The body extends until the connection closes.
    Close,
}

#[derive(Debug)]
struct Head {
    status: u16,
    bytes: usize,
    framing: Framing,
    closes: bool,
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_owned())
}

impl Connection {
    pub(super) fn new(stream: Socket) -> Connection {
        Connection {
            stream,
            buffer: vec![0; READ_BUFFER],
            filled: 0,
            closing: false,
        }
    }

    /// Returns whether the server closes the connection after the last response.
    pub(super) fn is_closing(&self) -> bool {
        self.closing
    }

    /// Sends a request, reads the complete response and returns its status.
    pub(super) async fn exchange(&mut self, request: &[u8]) -> io::Result<u16> {
        self.stream.write_all(request).await?;
        self.stream.flush().await?;
        let head = loop {
            match parse_head(self.buffer.get(..self.filled).unwrap_or_default())? {
                // Skip informational responses.
                Some(head) if head.status < 200 => self.consume(head.bytes),
                Some(head) => break head,
                None => self.fill().await?,
            }
        };
        self.closing = head.closes || head.framing == Framing::Close;
        self.consume(head.bytes);
        match head.framing {
            Framing::Length(length) => self.skip(length).await?,
            Framing::Chunked => self.skip_chunks().await?,
            Framing::Close => while self.stream.read(&mut self.buffer).await? > 0 {},
        }
        Ok(head.status)
    }

    async fn fill(&mut self) -> io::Result<()> {
        if self.filled == self.buffer.len() {
            if self.buffer.len() >= MAX_HEAD {
                return Err(invalid("response headers are too large"));
            }
            self.buffer.resize(self.buffer.len() * 2, 0);
        }
        let free = self.buffer.get_mut(self.filled..).unwrap_or_default();
        match self.stream.read(free).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            read => {
                self.filled += read;
                Ok(())
            }
        }
    }

    fn consume(&mut self, bytes: usize) {
        let bytes = bytes.min(self.filled);
        self.buffer.copy_within(bytes..self.filled, 0);
        self.filled -= bytes;
    }

    async fn skip(&mut self, mut bytes: usize) -> io::Result<()> {
        loop {
            let here = bytes.min(self.filled);
            self.consume(here);
            bytes -= here;
            if bytes == 0 {
                return Ok(());
            }
            self.fill().await?;
        }
    }

    async fn skip_chunks(&mut self) -> io::Result<()> {
        loop {
            let line = self.line().await?;
            let text = std::str::from_utf8(&line).map_err(|_| invalid("chunk size is not text"))?;
            let digits = text.split(';').next().unwrap_or_default().trim();
            let size = usize::from_str_radix(digits, 16).map_err(|_| invalid("chunk size is not a number"))?;
            if size == 0 {
                while !self.line().await?.is_empty() {}
                return Ok(());
            }
            self.skip(size.saturating_add(2)).await?;
        }
    }

    /// Reads a line and strips the CRLF.
    async fn line(&mut self) -> io::Result<Vec<u8>> {
        loop {
            let filled = self.buffer.get(..self.filled).unwrap_or_default();
            if let Some(at) = filled.windows(2).position(|pair| pair == b"\r\n") {
                let line = filled.get(..at).unwrap_or_default().to_vec();
                self.consume(at + 2);
                return Ok(line);
            }
            self.fill().await?;
        }
    }
}

/// Parses the status line and headers. Returns `None` if they are incomplete.
fn parse_head(bytes: &[u8]) -> io::Result<Option<Head>> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let bytes = match response.parse(bytes) {
        Ok(httparse::Status::Complete(bytes)) => bytes,
        Ok(httparse::Status::Partial) => return Ok(None),
        Err(error) => return Err(invalid(&error.to_string())),
    };
    let status = response.code.unwrap_or(0);
    let mut framing = Framing::Close;
    let mut closes = response.version == Some(0);
    for header in response.headers.iter() {
        if header.name.eq_ignore_ascii_case("content-length") {
            let length = std::str::from_utf8(header.value).ok().and_then(|text| text.trim().parse().ok());
            framing = Framing::Length(length.ok_or_else(|| invalid("Content-Length is not a number"))?);
        } else if header.name.eq_ignore_ascii_case("transfer-encoding") {
            framing = Framing::Chunked;
        } else if header.name.eq_ignore_ascii_case("connection") {
            closes |= header.value.eq_ignore_ascii_case(b"close");
        }
    }
    if status < 200 || status == 204 || status == 304 {
        framing = Framing::Length(0);
    }
    Ok(Some(Head {
        status,
        bytes,
        framing,
        closes,
    }))
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Connects to a mock server with fixed responses. With `dribble`, the server writes one byte at a time.
    async fn connection(responses: &'static [&'static str], dribble: bool) -> Connection {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 1];
            for response in responses {
                stream.read_exact(&mut request).await.unwrap();
                let step = if dribble { 1 } else { response.len() };
                for chunk in response.as_bytes().chunks(step) {
                    stream.write_all(chunk).await.unwrap();
                    stream.flush().await.unwrap();
                }
            }
        });
        Connection::new(Socket::Left(TcpStream::connect(address).await.unwrap()))
    }

    #[tokio::test]
    async fn bodies_of_every_framing_are_skipped_to_their_end() {
        const ANSWERS: &[&str] = &[
            "HTTP/1.1 201 Created\r\ncontent-length: 3\r\n\r\nabc",
            "HTTP/1.1 204 No Content\r\n\r\n",
            "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n1;x=y\r\nd\r\n0\r\nt: x\r\n\r\n",
            "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
        ];
        for dribble in [false, true] {
            let mut connection = connection(ANSWERS, dribble).await;
            for status in [201, 204, 200] {
                assert_eq!(connection.exchange(b"x").await.unwrap(), status);
                assert!(!connection.is_closing());
            }
            assert_eq!(connection.exchange(b"x").await.unwrap(), 404);
            assert!(connection.is_closing());
        }
    }

    #[tokio::test]
    async fn truncated_response_is_an_error() {
        let mut connection = connection(&["HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nab"], false).await;
        assert_eq!(connection.exchange(b"x").await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn invalid_http_is_rejected() {
        assert!(parse_head(b"SSH-2.0\r\n\r\n").is_err());
        assert!(parse_head(b"HTTP/1.1 200 OK\r\ncontent-length: x\r\n\r\n").is_err());
        assert!(parse_head(b"HTTP/1.1 200 OK\r\n").unwrap().is_none());
    }
}
