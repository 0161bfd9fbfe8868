use kontiki_expressions::{Authorizer, Bindings, Check, Decision, Environment, Type};

use super::{evaluate, table};

#[test]
fn texts() {
    table(&[
        ("'tacocat'.charAt(3)", "\"o\""),
        ("'añb'.indexOf('b')", "2"),
        ("'abcabc'.lastIndexOf('bc')", "4"),
        ("'abcabc'.lastIndexOf('bc', 3)", "1"),
        ("'abc'.indexOf('c', 5)", "-1"),
        ("'A-b'.lowerAscii() + 'a-B'.upperAscii()", "\"a-bA-B\""),
        ("'hello hello'.replace('he', 'we', 1)", "\"wello hello\""),
        ("'ab'.replace('', '-')", "\"-a-b-\""),
        ("'a,b,c'.split(',', 2)", "[\"a\",\"b,c\"]"),
        ("'ab'.split('')", "[\"a\",\"b\"]"),
        ("' x '.trim() + ['a', 'b'].join('+')", "\"xa+b\""),
        ("'éàü'.substring(1, 2)", "\"à\""),
        ("'abc'.substring(4)", "error: index out of range: 4"),
        ("'abc'.substring(2, 1)", "error: invalid substring range. start: 2, end: 1"),
        ("strings.quote('a\"b\\n')", "\"\\\"a\\\\\\\"b\\\\n\\\"\""),
        (
            "'%s has %d of %.1f%%: %s'.format(['x', 2, 99.95, [1, 'a']])",
            "\"x has 2 of 100.0%: [1, \\\"a\\\"]\"",
        ),
        ("'%x %X %o %b'.format([255, 'ab', 8, true])", "\"ff 6162 10 1\""),
        ("'%.70000f'.format([1.5]).size() + '%.70000e'.format([1.5]).size()", "140009"),
    ]);
}

#[test]
fn patterns() {
    table(&[
        ("'abc-123'.matches('^[a-z]+-\\\\d+$')", "true"),
        ("'abc 123 45'.find('[0-9]+')", "\"123\""),
        ("'abc 123 45'.findAll('[0-9]+')", "[\"123\",\"45\"]"),
        ("'abc 123 45'.findAll('[0-9]+', 1)", "[\"123\"]"),
        ("['('].all(p, 'a'.matches(p))", "error: error parsing regexp: "),
    ]);
}

#[test]
fn lists() {
    table(&[
        ("[1, 2, 2].isSorted() && ![2, 1].isSorted()", "true"),
        ("[1, 2, 3].sum() + [3, 1].min() + [3, 1].max()", "10"),
        ("[duration('1m'), duration('1s')].sum() == duration('61s')", "true"),
        ("['a', 'b', 'a'].indexOf('a') + ['a', 'b', 'a'].lastIndexOf('a')", "2"),
        ("[].max()", "error: max called on empty list"),
        ("[1, 2, 3, 4].slice(1, 3)", "[2,3]"),
        ("[1].slice(0, 2)", "error: cannot slice(0, 2), list is length 1"),
        ("[[1], [2, 3]].flatten()", "[1,2,3]"),
        ("[1, 2, 1].distinct() + lists.range(2) + [2, 1].reverse()", "[1,2,0,1,1,2]"),
        ("['b', 'a'].sort()", "[\"a\",\"b\"]"),
        ("[2.0, 0.0 / 0.0, 1.0].sort().slice(0, 2)", "[1.0,2.0]"),
        ("lists.range(500).map(x, x % 3 == 0 ? 0.0 / 0.0 : double(x * 37 % 101)).sort()[0]", "0.0"),
        (
            "sets.contains([1, 2, 3], [2]) && sets.equivalent([1, 2], [2, 1, 1]) && !sets.intersects([1], [2])",
            "true",
        ),
    ]);
}

#[test]
fn urls() {
    table(&[
        ("url('https://user@example.com:80/a b/?k=1&k=2').getHost()", "\"example.com:80\""),
        ("url('https://[::1]:80/').getHostname() + url('https://[::1]:80/').getPort()", "\"::180\""),
        ("url('https://example.com/a b/').getEscapedPath()", "\"/a%20b/\""),
        ("url('https://example.com/?k=1&k=2&x=a+b').getQuery()", "{\"k\":[\"1\",\"2\"],\"x\":[\"a b\"]}"),
        ("isURL('/path') && !isURL('../path') && !isURL('https://a:b:c/')", "true"),
        (
            "url('a')",
            "error: URL parse error during conversion from string: parse \"a\": invalid URI for request",
        ),
    ]);
}

#[test]
fn networks() {
    table(&[
        ("ip('127.0.0.1').isLoopback() && ip('::1').family() == 6", "true"),
        ("isIP('1.2.3.256') || isIP('::ffff:1.2.3.4') || isIP('fe80::1%eth0')", "false"),
        ("ip.isCanonical('2001:db8::abcd') && !ip.isCanonical('2001:DB8::ABCD')", "true"),
        ("ip('192.168.0.1').isGlobalUnicast() && !ip('255.255.255.255').isGlobalUnicast()", "true"),
        (
            "cidr('192.168.0.0/24').containsIP('192.168.0.9') && !cidr('192.168.0.0/24').containsIP(ip('192.168.1.1'))",
            "true",
        ),
        (
            "cidr('192.168.0.0/16').containsCIDR('192.168.10.0/24') && !cidr('10.0.0.0/8').containsCIDR('0.0.0.0/0')",
            "true",
        ),
        ("string(cidr('10.1.2.3/8').masked()) + string(cidr('10.1.2.3/8').ip())", "\"10.0.0.0/810.1.2.3\""),
        ("isCIDR('10.0.0.0/33') || isCIDR('10.0.0.0/08') || isCIDR('10.0.0.0')", "false"),
    ]);
}

#[test]
fn quantities_and_versions() {
    table(&[
        (
            "quantity('1.5Gi').isGreaterThan(quantity('1500M')) && quantity('200M') == quantity('0.2G')",
            "true",
        ),
        ("quantity('50k').add(quantity('20k')).sub(20).asInteger()", "69980"),
        ("quantity('1500m').isInteger() || isQuantity('200K')", "false"),
        ("quantity('1500m').asInteger()", "error: cannot convert value to integer"),
        ("quantity('1500m').asApproximateFloat()", "1.5"),
        (
            "semver('1.2.3-alpha.2').isLessThan(semver('1.2.3')) && semver('1.10.0').isGreaterThan(semver('1.9.0'))",
            "true",
        ),
        ("isSemver('v1.2') || isSemver('01.2.3')", "false"),
        ("semver('v01.2', true).compareTo(semver('1.2.0+build'))", "0"),
        ("semver('1.2')", "error: No Major.Minor.Patch elements found"),
    ]);
}

#[test]
fn formats() {
    table(&[
        ("format.dns1123Label().validate('my-name').hasValue()", "false"),
        ("format.dns1123Label().validate('a.b').value()", "[\"must not contain dots\"]"),
        (
            "format.named('qualifiedName').value().validate('/a').value()",
            "[\"prefix part must be non-empty\"]",
        ),
        ("format.named('nothing').hasValue()", "false"),
        ("format.dns1123LabelPrefix().validate('prefix-').hasValue()", "false"),
        (
            "[format.dns1035Label(), format.labelValue()].map(f, f.validate(lists.range(64).map(i, 'a').join()).value()[0])",
            "[\"must be no more than 63 characters\",\"must be no more than 63 bytes\"]",
        ),
        ("format.uuid().validate('x').value()", "[\"does not match the UUID format\"]"),
    ]);
}

struct Readers;

impl Authorizer for Readers {
    fn authorize(&self, check: &Check<'_>, verb: &str) -> Decision {
        let allowed =
            verb == "get" && (check.resource == "pods" || check.path.as_deref() == Some("/healthz"));
        let reason = format!("{}/{} {}", check.group, check.resource, check.namespace);
        Decision { allowed, reason, error: None }
    }
}

#[test]
fn checks_call_the_authorizer() {
    let environment = Environment::new()
        .variable("authorizer", Type::AUTHORIZER)
        .variable("requested", Type::RESOURCE_CHECK);
    let bindings = Bindings::new()
        .authorizer("authorizer", &Readers)
        .check("requested", Check::resource(&Readers, "apps", "deployments"));
    let cases = [
        ("authorizer.group('').resource('pods').namespace('a').check('get').allowed()", "true"),
        ("authorizer.group('').resource('pods').check('delete').allowed()", "false"),
        ("authorizer.path('/healthz').check('get').allowed()", "true"),
        ("requested.check('get').reason()", "\"apps/deployments \""),
        ("authorizer.group('').resource(' ').check('get').allowed()", "error: resource must not be empty"),
        (
            "authorizer.serviceAccount('a', 'B').path('/').check('get').allowed()",
            "error: Invalid service account name",
        ),
    ];
    for (text, expected) in cases {
        assert_eq!(evaluate(text, &environment, &bindings), expected, "{text}");
    }
}
