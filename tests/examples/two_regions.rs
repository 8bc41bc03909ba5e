//! Both regions can read a profile. Without the link between them, only profiles of the other
//! region are out of reach.

use mandoline_tests::http::{HttpResponse, ask};
use mandoline_tests::ports::{free_address, free_ports, local};
use mandoline_tests::wait::until;

use super::Scene;

#[test]
fn a_profile_is_served_where_it_lives_and_found_from_either_region() {
    let homes = "homes: [{group: eu, region: eu}, {group: us, region: us}]";
    let scene = Scene::start(&format!("name: profiles\n{homes}\nbalance_every: 1s\n"));
    let addresses: Vec<String> =
        free_ports(5).into_iter().map(|port| local(port).to_string()).collect();
    let to_us = [format!("us={}", addresses[2]), format!("us={}", addresses[3])];
    let to_eu = [format!("eu={}", addresses[0]), format!("eu={}", addresses[1])];
    let start = |region: &str, name: &str, at: &String, others: &[String]| {
        let others = others.iter().map(String::as_str);
        let args: Vec<&str> = [region, name, at].into_iter().chain(others).collect();
        scene.task("two_regions", &args, name)
    };
    let _tasks = [
        start("eu", "eu-0", &addresses[0], &to_us),
        start("eu", "eu-1", &addresses[1], &to_us),
        start("us", "us-0", &addresses[2], &to_eu),
        start("us", "us-1", &addresses[3], &to_eu),
    ];
    let get = |at: &str, user: &str| -> HttpResponse {
        ask(at.parse().unwrap(), "GET", &format!("/profiles/{user}"), "").unwrap()
    };

    let of = |home: &'static str| (0..6).map(move |user| format!("{home}/user-{user}"));
    let users: Vec<String> = of("eu").chain(of("us")).collect();
    until("each user's key to be at home", || {
        let at_home =
            |user: &&String| get(&addresses[0], user).body.contains(&format!("by {}-", &user[..2]));
        users.iter().all(|user| at_home(&user)).then_some(())
    });
    scene.settle("profiles", 4);
    for user in &users {
        let answers = until("the profile to be found by every task", || {
            let put =
                ask(addresses[0].parse().unwrap(), "PUT", &format!("/profiles/{user}"), user)?;
            let answers: Vec<HttpResponse> =
                addresses[..4].iter().map(|at| get(at, user)).collect();
            let is_found = answers.iter().chain([&put]).all(|response| response.status == 200);
            is_found.then_some(answers)
        });
        let home = &user[..2];
        for (HttpResponse { body, .. }, region) in answers.iter().zip(["eu", "eu", "us", "us"]) {
            assert!(body.starts_with(&format!("{user}, by {home}-")), "{region}: {body}");
            // A request in the home region stays there. One from the other region goes through a
            // gateway, which forwards it to the owner if necessary.
            let abroad = body.split(", via ").skip(1).filter(|via| !via.contains(home)).count();
            assert_eq!(abroad, usize::from(region != home), "{region}: {body}");
            assert!(body.matches(", via ").count() <= 1 + abroad, "{region}: {body}");
        }
    }

    // A task without a connection to the other region's gateways still serves its own keys.
    let nobody = [format!("us={}", free_address())];
    let (_cut_off, _) = start("eu", "eu-2", &addresses[4], &nobody);
    for user in &users {
        let HttpResponse { status, body, .. } = get(&addresses[4], user);
        match &user[..2] {
            "eu" => assert!(status == 200, "{user}: {status} {body}"),
            _ => assert!(status == 503 && body.contains("region us"), "{user}: {status} {body}"),
        }
    }
}
