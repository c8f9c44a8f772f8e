//! Responses of the EC2 API, which `mesh-aws` decodes.

use meshwork_aws::xml;

pub(super) fn run(bytes: &[u8]) {
    if let Ok(page) = xml::tables(bytes) {
        assert!(page.next.is_none_or(|token| !token.is_empty()), "an empty token would repeat the first page");
        for route in page.items.iter().flat_map(|table| &table.routes) {
            assert_eq!(route.destination, route.destination.trunc(), "destinations are compared for equality");
            assert!(!route.target.is_empty());
        }
    }
    let _ = (xml::interfaces(bytes), xml::fault(bytes));
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let tables = "<R><routeTableSet><item><routeTableId>rtb-1</routeTableId><vpcId>vpc-1</vpcId><routeSet><item>\
        <destinationCidrBlock>10.32.0.0/13</destinationCidrBlock><networkInterfaceId>eni-1</networkInterfaceId>\
        <origin>CreateRoute</origin><state>blackhole</state></item></routeSet></item></routeTableSet>\
        <nextToken>a+b=</nextToken></R>";
    let interfaces = "<R><networkInterfaceSet><item><networkInterfaceId>eni-1</networkInterfaceId><vpcId>vpc-1</vpcId>\
        <sourceDestCheck>false</sourceDestCheck><attachment><deviceIndex>0</deviceIndex></attachment>\
        <ipv6AddressesSet><item><ipv6Address>fd00::1</ipv6Address></item></ipv6AddressesSet></item>\
        </networkInterfaceSet></R>";
    let fault = "<?xml version=\"1.0\"?><Response><Errors><Error><Code>AuthFailure</Code><Message>a &amp; b</Message>\
        </Error></Errors></Response>";
    vec![tables.into(), interfaces.into(), fault.into()]
}
