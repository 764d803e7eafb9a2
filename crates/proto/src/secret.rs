//! `Debug` for messages with passwords and tokens, which must not appear in logs.

use stentor_conventions::debug_fields;

use crate::authpb::User;
use crate::etcdserverpb::{
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthenticateRequest, AuthenticateResponse,
};
#[cfg(feature = "internal")]
use crate::storagepb::Login;

debug_fields!(User {
    name,
    roles,
    options
});
debug_fields!(AuthenticateRequest { name });
debug_fields!(AuthenticateResponse { header });
debug_fields!(AuthUserAddRequest { name, options });
debug_fields!(AuthUserChangePasswordRequest { name });
#[cfg(feature = "internal")]
debug_fields!(Login {
    user,
    auth_revision
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_has_no_passwords_or_tokens() {
        let name = "alice".to_owned();
        let secret = "secret".to_owned();
        let texts = [
            format!(
                "{:?}",
                AuthenticateRequest {
                    name: name.clone(),
                    password: secret.clone()
                }
            ),
            format!(
                "{:?}",
                AuthenticateResponse {
                    header: None,
                    token: secret.clone()
                }
            ),
            format!(
                "{:?}",
                AuthUserChangePasswordRequest {
                    name,
                    password: secret.clone(),
                    ..Default::default()
                }
            ),
            format!(
                "{:?}",
                User {
                    password: secret.clone().into(),
                    ..Default::default()
                }
            ),
            #[cfg(feature = "internal")]
            format!(
                "{:?}",
                Login {
                    token: secret.clone(),
                    ..Default::default()
                }
            ),
        ];

        assert!(texts[0].contains("alice"));
        assert!(
            texts.iter().all(|text| !text.contains(&secret)),
            "{texts:?}"
        );
    }
}
