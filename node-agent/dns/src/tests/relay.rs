//! Tests that forwarded responses reach the client intact.

use hickory_server::proto::{
    op::{Edns, OpCode},
    rr::{
        DNSClass,
        rdata::{CNAME, MX, NS, NULL},
    },
};

use super::*;

/// Starts a validating resolver whose response depends on the first label of the name.
pub fn resolver() -> SocketAddr {
    let (udp, tcp) = sockets().register().unwrap();
    let address = udp.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = udp.recv_from(&mut buffer).await {
            let mut response = respond(&buffer[..length]);
            if response.to_vec().unwrap().len() > response.max_payload().into() {
                response = response.truncate();
            }
            udp.send_to(&response.to_vec().unwrap(), client).await.unwrap();
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let Ok(query) = read_frame(&mut stream).await else { continue };
            _ = stream.write_all(&frame(&respond(&query))).await;
        }
    });
    address
}

fn respond(query: &[u8]) -> Message {
    let mut message = Message::from_vec(query).unwrap().into_response();
    let (name, kind) = (message.queries[0].name().clone(), message.queries[0].query_type());
    let target = Name::from_ascii("www.example.org.").unwrap();
    let record = |name: &Name, data| Record::from_rdata(name.clone(), 20, data);
    let address = |name: &Name, last| record(name, RData::A(A::new(198, 51, 100, last)));
    let opaque =
        |code| record(&name, RData::Unknown { code, rdata: NULL::with([&[0; 19][..], b"abc"].concat()) });
    let wants_signatures = message.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok);
    message.metadata.recursion_available = true;
    message.metadata.authentic_data |= wants_signatures;
    match (name.to_lowercase().to_string().split('.').next().unwrap(), kind) {
        ("www", RecordType::A) => message.answers.push(address(&name, 1)),
        ("www", RecordType::Unknown(_)) => message.answers.push(opaque(kind)),
        ("www", RecordType::MX) => {
            message.answers.push(record(&name, RData::MX(MX::new(10, target.clone()))));
            message.authorities.push(record(&name.base_name(), RData::NS(NS(target.clone()))));
            message.additionals.push(address(&target, 1));
        }
        ("www", _) => {}
        ("alias", _) => {
            message.answers.push(record(&name, RData::CNAME(CNAME(target.clone()))));
            message.answers.extend((kind == RecordType::A).then(|| address(&target, 1)));
        }
        ("many", _) => message.answers.extend((0..100).map(|last| address(&name, last))),
        ("bogus", _) if message.checking_disabled => message.answers.push(address(&name, 1)),
        ("bogus", _) => message.metadata.response_code = ResponseCode::ServFail,
        ("private", _) => message.metadata.response_code = ResponseCode::Refused,
        _ => message.metadata.response_code = ResponseCode::NXDomain,
    }
    if message.answers.is_empty() {
        let soa = SOA::new(target.clone(), target, 1, 300, 300, 300, 300);
        message.authorities.push(record(&name.base_name(), RData::SOA(soa)));
    } else if wants_signatures {
        message.answers.push(opaque(RecordType::RRSIG));
    }
    message
}

fn frame(message: &Message) -> Vec<u8> {
    let bytes = message.to_vec().unwrap();
    [&u16::try_from(bytes.len()).unwrap().to_be_bytes()[..], &bytes].concat()
}

async fn read_frame(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut bytes).await.map(|_| bytes)
}

/// Sends a query that is written as `NAME TYPE OPTION...`. A numeric option is the EDNS size.
pub async fn dig(server: SocketAddr, line: &str) -> Message {
    let words: Vec<&str> = line.split(' ').collect();
    let kind = words[1].parse::<u16>().map_or_else(|_| words[1].parse().unwrap(), RecordType::from);
    let mut query = Message::from_vec(&question(words[0], kind)).unwrap();
    query.metadata.recursion_desired = true;
    for option in &words[2..] {
        match *option {
            "ad" => query.metadata.authentic_data = true,
            "cd" => query.metadata.checking_disabled = true,
            "norec" => query.metadata.recursion_desired = false,
            "status" => query.metadata.op_code = OpCode::Status,
            "chaos" => _ = query.queries[0].set_query_class(DNSClass::CH),
            "do" => _ = query.edns.get_or_insert_with(Edns::new).set_dnssec_ok(true),
            "edns1" => _ = query.edns.get_or_insert_with(Edns::new).set_version(1),
            "tcp" => {}
            size => _ = query.edns.get_or_insert_with(Edns::new).set_max_payload(size.parse().unwrap()),
        }
    }
    if !words.contains(&"tcp") {
        return exchange(server, &query.to_vec().unwrap()).await;
    }
    let mut stream = TcpStream::connect(server).await.unwrap();
    stream.write_all(&frame(&query)).await.unwrap();
    Message::from_vec(&timeout(DEADLINE, read_frame(&mut stream)).await.unwrap().unwrap()).unwrap()
}

pub const FORWARDED: &[&str] = &[
    "www.example.org. A",
    "www.example.org. A ad",
    "www.example.org. A do",
    "www.example.org. A norec",
    "www.example.org. AAAA",
    "www.example.org. MX",
    "www.example.org. 65280",
    "WwW.example.org. A",
    "alias.example.org. A",
    "alias.example.org. AAAA",
    // This is the exact size of the response.
    "many.example.org. A 1645",
    "many.example.org. A tcp",
    "bogus.example.org. A cd",
    "bogus.example.org. A",
    "private.example.org. A",
    "none.example.org. A",
    "www.onion. A",
    "1.2.0.192.in-addr.arpa. PTR",
];

pub async fn forwarding_to(servers: &[SocketAddr]) -> Running {
    let dns = Running::start().await;
    dns.configure(json!({"upstreamNameservers": json!(servers).to_string()})).await;
    dns.wait_for("www.ready.", RecordType::A, &["198.51.100.1"]).await;
    dns
}

#[tokio::test]
async fn flags_and_records_are_those_of_the_upstream_server() {
    let upstream = resolver();
    let dns = forwarding_to(&[upstream]).await;
    // The second round is answered from the cache.
    for line in FORWARDED.repeat(2) {
        let (mut ours, mut theirs) = (dig(dns.address, line).await, dig(upstream, line).await);
        if line.starts_with("many.") {
            assert_ne!(ours.answers, theirs.answers, "addresses are shuffled");
            ours.answers.sort_by_key(|record| record.data.ip_addr());
        }
        theirs.metadata.id = ours.id;
        theirs.edns.iter_mut().for_each(|edns| _ = edns.set_max_payload(limits::EDNS_BYTES));
        assert_eq!(ours, theirs, "{line}");
    }
    for (size, records) in [("", 29), (" 1", 29), (" 1220", 73)] {
        let cut = dig(dns.address, &format!("many.example.org. A{size}")).await;
        assert_eq!((cut.truncation, cut.answers.len(), cut.edns.is_none()), (true, records, size.is_empty()));
    }
}

#[tokio::test]
async fn a_query_over_tcp_is_forwarded_over_tcp() {
    let (_silent, tcp) = sockets().register().unwrap();
    let upstream = crate::upstream::Upstream::new(vec![tcp.local_addr().unwrap()]);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let Ok(query) = read_frame(&mut stream).await else { continue };
            _ = stream.write_all(&frame(&respond(&query))).await;
        }
    });
    let query = Message::from_vec(&question("www.example.org.", RecordType::A)).unwrap();
    let response = upstream.exchange(&query, crate::handler::Transport::Tcp).await.unwrap();
    assert_eq!(Message::from_vec(&response).unwrap().answers.len(), 1);
}

#[tokio::test]
async fn a_truncated_response_is_relayed_if_tcp_hangs() {
    let (udp, _silent) = sockets().register().unwrap();
    let upstream = crate::upstream::Upstream::new(vec![udp.local_addr().unwrap()]);
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = udp.recv_from(&mut buffer).await {
            let mut response = respond(&buffer[..length]);
            response.metadata.truncation = true;
            udp.send_to(&response.to_vec().unwrap(), client).await.unwrap();
        }
    });
    let query = Message::from_vec(&question("www.example.org.", RecordType::A)).unwrap();
    let response = upstream.exchange(&query, crate::handler::Transport::Udp).await.unwrap();
    let response = Message::from_vec(&response).unwrap();
    assert_eq!((response.truncation, response.answers.len()), (true, 1));
}

#[tokio::test]
async fn a_closed_port_and_mismatched_responses_lead_to_the_next_server() {
    let forger = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let servers = ["127.0.0.1:1".parse().unwrap(), forger.local_addr().unwrap(), resolver()];
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = forger.recv_from(&mut buffer).await {
            // Change the ID, the response flag, or the name.
            for at in [0, 2, 13] {
                let mut forged = buffer[..length].to_vec();
                forged[2] |= 0x80;
                forged[at] ^= 0x80;
                forger.send_to(&forged, client).await.unwrap();
            }
        }
    });
    let dns = forwarding_to(&servers).await;
    assert_eq!(dns.lookup("www.example.org.", RecordType::A).await.1, ["198.51.100.1"]);
}

#[tokio::test]
async fn a_chain_of_external_names_is_followed_unless_it_loops() {
    let dns = forwarding_to(&[resolver()]).await;
    let [a, b, c] = ["a", "b", "c"].map(|name| format!("{name}.ns.svc.cluster.local."));
    for (name, target) in [("c", &*c), ("a", &b), ("b", "www.example.org")] {
        let service = json!({"metadata": {"namespace": "ns", "name": name},
            "spec": {"type": "ExternalName", "externalName": target}});
        dns.client.create::<Service>(&serde_json::from_value(service).unwrap()).await.unwrap();
    }
    dns.wait_for(&a, RecordType::A, &[&b, "www.example.org.", "198.51.100.1"]).await;
    assert_eq!(dns.lookup(&c, RecordType::A).await, (ResponseCode::NoError, vec![]));
}
