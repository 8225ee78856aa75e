//! Finds the address under which other machines most likely reach this machine, which is its
//! address on the network with the default route. etcd advertises this address if it listens on all
//! addresses and no advertise URL is given.

use std::fs;
use std::net::Ipv4Addr;

/// A flag of a route: it is usable.
const ROUTE_IS_UP: u32 = 1;

/// Returns the address; `None` if there is no default route.
pub(super) fn default_host() -> Option<Ipv4Addr> {
    let routes = fs::read_to_string("/proc/net/route").ok()?;
    find(&routes, &fs::read_to_string("/proc/net/fib_trie").ok()?)
}

/// A line of `/proc/net/route`.
struct Route<'a> {
    interface: &'a str,
    destination: u32,
    mask: u32,
    metric: u32,
}

/// Searches the tables of routes and of local addresses.
fn find(routes: &str, addresses: &str) -> Option<Ipv4Addr> {
    let routes: Vec<Route<'_>> = routes.lines().filter_map(route).collect();
    let default = routes.iter().filter(|route| route.mask == 0).min_by_key(|route| route.metric)?;
    let local = local_addresses(addresses);
    let is_in = |address: Ipv4Addr, route: &Route<'_>| {
        route.mask != 0 && u32::from(address) & route.mask == route.destination
    };
    let is_near = |address: &Ipv4Addr| {
        routes.iter().any(|route| route.interface == default.interface && is_in(*address, route))
    };
    // In some clouds, the route to the local network covers only the gateway and not the machine's
    // own address. The first address is used then.
    local.iter().find(|address| is_near(address)).or(local.first()).copied()
}

fn route(line: &str) -> Option<Route<'_>> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    // Addresses are printed as numbers in the byte order of the machine.
    let address = |text: &str| {
        let number = u32::from_str_radix(text, 16).ok()?;
        Some(u32::from(Ipv4Addr::from(number.to_ne_bytes())))
    };
    let flags = u32::from_str_radix(fields.get(3)?, 16).ok()?;
    let route = Route {
        interface: fields[0],
        destination: address(fields[1])?,
        mask: address(fields.get(7)?)?,
        metric: fields.get(6)?.parse().ok()?,
    };
    (flags & ROUTE_IS_UP != 0).then_some(route)
}

/// Returns the addresses of this machine that others can use. The table has each address in a line
/// of its own, and what it is for in the next one.
fn local_addresses(table: &str) -> Vec<Ipv4Addr> {
    let mut found = Vec::new();
    let mut last = None;
    for line in table.lines().map(str::trim) {
        if let Some(address) = line.strip_prefix("|-- ") {
            last = address.parse::<Ipv4Addr>().ok();
        } else if line == "/32 host LOCAL"
            && let Some(address) = last.filter(|address| !address.is_loopback())
            && !found.contains(&address)
        {
            found.push(address);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str =
        "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n";
    const ADDRESSES: &str = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 10.0.0.0\n        /24 link UNICAST\n\
                             Local:\n     |-- 127.0.0.1\n        /32 host LOCAL\n     |-- 172.17.0.1\n\
                             \x20       /32 host LOCAL\n     |-- 10.0.0.5\n        /32 host LOCAL\n";

    /// Formats a route as the kernel does.
    fn line(interface: &str, destination: [u8; 4], mask: [u8; 4], metric: u32) -> String {
        let hex = |address: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(address));
        format!(
            "{interface}\t{}\t00000000\t0001\t0\t0\t{metric}\t{}\t0\t0\t0\n",
            hex(destination),
            hex(mask)
        )
    }

    #[test]
    fn the_address_on_the_network_with_the_default_route_is_found() {
        let docker = line("docker0", [172, 17, 0, 0], [255, 255, 0, 0], 0);
        let lan = line("eth0", [10, 0, 0, 0], [255, 255, 255, 0], 100);
        let default = line("eth0", [0; 4], [0; 4], 100);
        let worse = line("docker0", [0; 4], [0; 4], 200);
        let all = [HEAD, &worse, &default, &docker, &lan].concat();
        assert_eq!(find(&all, ADDRESSES), Some(Ipv4Addr::new(10, 0, 0, 5)));
        let without_default = [HEAD, &docker, &lan].concat();
        assert_eq!(find(&without_default, ADDRESSES), None);
        assert_eq!(find("", ""), None);
        let only_gateway = [HEAD, &default].concat();
        assert_eq!(find(&only_gateway, ADDRESSES), Some(Ipv4Addr::new(172, 17, 0, 1)));
    }
}
